"""Inspects and controls a running agent.

- `api` is the agent's local HTTP API, which the commands and the live page call.
- `coverage` reports which running images could be pulled without their registry.
- `page` serves the *live page*, a web page that shows the state of the agent and the cluster.
- `doctor` checks whether pulls on this node really use the mirror, and says how to fix the problems that it finds.

Read `api/routes.py` first.
"""
