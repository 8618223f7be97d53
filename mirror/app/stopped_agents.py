"""Connects the memory of nodes without an agent to the network, and to Kubernetes if the agent may read Nodes."""

import os
from typing import TYPE_CHECKING

from mirror.admin.coverage.stopped_agents import StoppedAgents, machine_answers
from mirror.core.options import SettingsError

if TYPE_CHECKING:
    from mirror.app.agent import Agent


def create_stopped_agents(agent: Agent) -> StoppedAgents:
    """Create `StoppedAgents`."""

    async def is_registered(name: str) -> bool | None:
        if not agent.settings.read_node:
            return None
        # Imported only when needed, to avoid loading the HTTP client.
        from mirror.p2p.discovery.kubernetes import ApiError, KubernetesApi, MissingError  # noqa: PLC0415

        try:
            await KubernetesApi(os.environ).cached_node(name)
        except MissingError:
            return False
        except ApiError, SettingsError:
            return None
        return True

    return StoppedAgents(agent.node, machine_answers, is_registered)
