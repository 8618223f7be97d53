"""Keeps programs working that were written against an earlier release. The product does not depend on it.

`former_paths` has the tables of moved modules and renamed names, and `released` applies them. `retired` has the code
that only such programs use.
"""
