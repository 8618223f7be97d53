"""The `Source` interface, and the code that verifies, resumes, measures and stores the bytes of a source.

Read `source.py` first.
"""
