"""Backward compatibility for programs that import modules or names of an earlier release. The agent uses none of them.

- `former_paths` has the tables of moved modules and renamed names.
- `released` has the import hooks that apply those tables.
- `retired` has the code that only such programs still use.
"""
