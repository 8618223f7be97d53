"""Shares this node's failing registries, pulls and runtime, and its kill switch, so that any node can show them.

Reports are only displayed. No pull depends on another node's report, because that node alone may have the problem.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from mirror.core.registry_state import RegistryState
from mirror.core.ticks import to_tick
from mirror.p2p.cluster.images_in_use import MEMBERS_MAX
from mirror.p2p.cluster.keys import OUTAGE_GROUP

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from gossip import Node
    from mirror.core.registry_state import Status

INTERVAL_S: Final = 2.0
RUNTIME_INTERVAL_S: Final = 0.25
"""The interval while containerd does not answer. That report makes checks fail, so it must end soon."""
REPORTS_MAX: Final = 16
"""The number of reports that a node publishes or shows. Clients could otherwise name endless registries."""
FAILED_PULL_S: Final = 600.0
"""How long a node reports a failed pull. The kubelet retries sooner, so the report lasts while a pod is stuck."""

_FAILED_PULLS: Final = OUTAGE_GROUP + b"failed_pulls"
_SWITCHED_OFF: Final = OUTAGE_GROUP + b"switched_off"
_RUNTIME_DOWN: Final = OUTAGE_GROUP + b"runtime_down"
_REPORTED: Final = frozenset({RegistryState.DOWN.value, RegistryState.RATE_LIMITED.value})


async def publish_outages(
    node: Node,
    states: Callable[[], Mapping[str, Status]],
    has_failed_within: Callable[[float], bool],
    is_mirroring: Callable[[], bool],
    runtime_answers: Callable[[], bool],
) -> None:
    """Advertise what is wrong on this node, and withdraw what has ended. Runs until cancelled."""
    published = set(filter(node.holds, node.keys_in_group(OUTAGE_GROUP)))
    is_starting = True  # containerd has had no time to answer
    while True:
        reports = sorted(
            f"{each.state.value} {name}" for name, each in states().items() if each.state.value in _REPORTED
        )
        current = {OUTAGE_GROUP + each.encode() for each in reports[:REPORTS_MAX]}
        if has_failed_within(FAILED_PULL_S):
            current.add(_FAILED_PULLS)
        if not is_mirroring():
            current.add(_SWITCHED_OFF)
        if not (is_starting or runtime_answers()):
            current.add(_RUNTIME_DOWN)
        for key in published - current:
            node.remove(key)
        for key in current - published:
            node.add(key)
        published = current
        is_starting = False
        await asyncio.sleep(RUNTIME_INTERVAL_S if _RUNTIME_DOWN in current else to_tick(INTERVAL_S))


def outages_elsewhere(node: Node) -> dict[str, dict[str, str]]:
    """For each registry that another node reports, its `state` and the name of one such `node`."""
    found = {}
    for key in node.keys_in_group(OUTAGE_GROUP)[:REPORTS_MAX]:
        state, _, registry = key[1:].decode(errors="replace").partition(" ")
        if state in _REPORTED and (holders := node.holders(key)):
            found[registry] = {"state": state, "node": min(each.name for each in holders)}
    return found


def failed_pulls_elsewhere(node: Node) -> list[str]:
    """Return the names of the other nodes on which a pull has failed recently."""
    return sorted(each.name for each in node.holders(_FAILED_PULLS, MEMBERS_MAX))


def switched_off_nodes(node: Node) -> set[str]:
    """Return the names of the nodes, including this one, whose own kill switch is set."""
    return _reporters(node, _SWITCHED_OFF)


def nodes_without_runtime(node: Node) -> set[str]:
    """Return the names of the nodes, including this one, whose containerd does not answer their agent."""
    return _reporters(node, _RUNTIME_DOWN)


def outage_reporters(node: Node, registry: str) -> set[str]:
    """Return the names of the nodes, including this one, that find a registry down or rate limited."""
    return {name for state in _REPORTED for name in _reporters(node, OUTAGE_GROUP + f"{state} {registry}".encode())}


def _reporters(node: Node, key: bytes) -> set[str]:
    names = {each.name for each in node.holders(key, MEMBERS_MAX)}
    return names | {node.me.name} if node.holds(key) else names
