"""Fakes, servers and other helpers that several kinds of test share. The real components are in `tests.lab`."""
