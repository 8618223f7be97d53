"""Metrics, the log, and the journal of recent requests."""
