"""The local HTTP API, through which the commands, the live page and scripts inspect and control an agent.

Read `routes.py` first: it lists the read-only routes. `control` and `prefetch` have the routes that change something,
and `client` is how the commands call them all.
"""

from typing import Final

AGENT_KEY: Final = "agent"
"""The key in a refusal's JSON that has the agent's name, with which the client can make a proof."""
