"""Finds the *seeds*, which are the running agents that a new agent contacts to join its cluster.

They come from addresses, DNS names, an HTTP list or a Kubernetes Lease. Read `bootstrap.py` first.
"""
