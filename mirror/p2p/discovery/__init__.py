"""Finds the seeds through which an agent joins its cluster: addresses, DNS names, an HTTP list or a Kubernetes
Lease.
"""
