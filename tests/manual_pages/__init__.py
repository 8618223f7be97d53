"""Generates the tables of the manual's reference from the product. A unit test fails if a table is out of date."""
