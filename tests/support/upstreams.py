"""The real registry client, for tests that need none of the agent around it."""

from typing import TYPE_CHECKING

from mirror.upstream.destination_policy import DestinationPolicy
from mirror.upstream.source import Upstream

if TYPE_CHECKING:
    from mirror.upstream.endpoints import Registries

NO_POLICY = DestinationPolicy(lambda: False)


def upstream_of(registries: Registries, **changes) -> Upstream:
    """An `Upstream` as in an agent with default settings and no peers. `changes` replace single arguments."""
    arguments = {
        "fetched": lambda _registry, _size: None,
        "connections_max": None,
        "peer_bytes": lambda: 0,
        "ranges_rule": lambda _registry: None,
        "find_login": None,
        "find_registry_login": None,
        "keeps_refused": lambda _registry: False,
        "forbids_recent_logins": lambda _registry: False,
        "has_destination_policy": lambda: False,
    }
    return Upstream(registries, **arguments | changes)
