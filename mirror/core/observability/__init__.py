"""Metrics, the log, and what became of the last requests."""
