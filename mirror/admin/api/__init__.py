"""The local HTTP API, through which the commands, the live page and scripts inspect and control an agent.

Read `routes.py` first: it lists the read-only routes. `control` and `prefetch` have the routes that change something,
and `client` is how the commands call them all.
"""
