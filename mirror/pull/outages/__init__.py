"""Decides whether a registry is down, in which case a tag may resolve to its last known image.

Read `verdict.py` first.
"""
