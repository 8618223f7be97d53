"""Fetches images onto this node before a pod needs them.

A command, a configured list, a new node and a detected rollout all create prefetch jobs (`jobs`). One worker runs them
one at a time, and pauses while pods pull.

Read `jobs.py` first, and then `worker.py`.
"""
