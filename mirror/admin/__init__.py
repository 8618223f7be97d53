"""Inspects and controls a running agent.

`api` is the agent's local HTTP API, which the commands and the live page call. `page` is that page. `doctor` checks
whether pulls on this node really use the mirror, and says how to fix what it finds.

Read `api/routes.py` first.
"""
