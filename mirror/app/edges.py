"""Creates the parts through which a pull leaves the process: the link to peers, and the registries.

The third such edge is the store, which `mirror.app.agent` opens. Tests replace the three edges, and nothing else.
"""

import random
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from mirror.p2p.peers.client import PeerClient
from mirror.p2p.peers.deadlines import Deadlines
from mirror.p2p.peers.health import Health
from mirror.p2p.peers.link import PeerLink
from mirror.p2p.peers.mac import KEY_LABEL, PeerMac
from mirror.p2p.peers.ranking import PeerRanking
from mirror.p2p.peers.tls import PeerTls
from mirror.prefetch.credentials import find_basic_header
from mirror.pull.policy import Refused
from mirror.upstream.source import Upstream

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.app.agent import Agent
    from mirror.upstream.login_hosts import FindLogin


@dataclass(frozen=True, slots=True)
class Edges:
    """The ways out of an agent.

    `client` sends the link's requests to peers. `registries` is the class of the source for the registries.
    """

    client: PeerClient
    registries: Callable[..., Upstream]


def create_edges(agent: Agent) -> Edges:
    """Return the edges that lead to the network."""
    files = agent.settings.peer_tls
    return Edges(PeerClient(PeerTls(files) if files else None, Deadlines(Health())), Upstream)


def create_link(agent: Agent, client: PeerClient) -> PeerLink:
    """Create the agent's only link to its peers."""
    mac = PeerMac(*agent.secret.derive_all(KEY_LABEL)) if agent.secret else None
    rng = random.Random()  # noqa: S311 (spreads load)
    ranking = PeerRanking(agent.settings.zone, rng, time.monotonic, client.deadlines.health)
    return PeerLink(agent.cluster, ranking, client, mac, agent.identity)


def create_upstream(agent: Agent, link: PeerLink, create: Callable[..., Upstream]) -> Upstream:
    """Create the source for the registries, with the agent's logins and rules."""
    return create(
        agent.live.registries,
        agent.metrics.fetched,
        connections_max=agent.settings.explicit_connections,
        peer_bytes=link.received_bytes,
        find_login=_find_login(agent, "cache_auth_file"),
        find_registry_login=_find_login(agent, "registry_auth_file"),
        ranges_rule=lambda registry: agent.policy().of(registry).parallel_ranges,
        keeps_refused=lambda registry: agent.policy().of(registry).refused is Refused.KEEP,
        # Any pod can be a job agent's client.
        forbids_recent_logins=lambda name: bool(agent.settings.job_registries) or agent.policy().forbids_logins(name),
        # Docker pulls by itself, without its containerd's policy.
        has_destination_policy=lambda: agent.store.has_destination_policy and not agent.settings.docker_socket,
    )


def _find_login(agent: Agent, setting: str) -> FindLogin | None:
    """Return the lookup in one of the agent's auth files. A job agent has none, because any pod can be its client."""
    file = getattr(agent.settings, setting)
    return partial(find_basic_header, file, setting) if file and not agent.settings.job_registries else None
