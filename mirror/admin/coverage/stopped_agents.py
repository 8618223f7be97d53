"""Remembers the images of nodes whose agent has stopped, for as long as the nodes themselves exist.

Their containers keep running, but gossip hides a stopped agent's keys at once, and drops them after ten minutes. Gossip
also cannot tell a stopped agent from a removed node. Kubernetes can, if the agent may read Nodes. Otherwise the machine
does: one that runs refuses a connection to the closed peer port, and one that is gone does not answer.

Only the images that no other node runs are reported. A drained node has none, so its removal changes no report.

A new agent never learns of members that stopped before it joined. So it asks other agents for what they report.
"""

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from cachetools import FIFOCache

from gossip import Failed, Left
from mirror.core.ticks import to_tick
from mirror.p2p.cluster.images_in_use import MEMBERS_MAX, PLATFORM
from mirror.p2p.cluster.index import PEER_PORT
from mirror.p2p.cluster.keys import USE_GROUP, Use, UseFlag, agent_image_key

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Mapping

    from gossip import Member, Node

ROUTE: Final = "stopped-agents"
NODES_MAX: Final = 1000
"""The maximum number of nodes that are remembered. The one that stopped first is forgotten first."""
KEEP_S: Final = 2 * 86_400.0
"""The time after which a node is forgotten although it exists, as gossip does. Its agent was probably uninstalled."""
SILENT_S_MAX: Final = 600.0
"""How long a machine may be silent, as for a reboot. After that, its address may belong to another machine."""
PROBE_INTERVAL_S: Final = 60.0
PROBE_S_MAX: Final = 1.5
"""The timeout of a probe. It allows for one lost packet."""
REUSE_S: Final = 5.0
"""How long reports reuse the result of a probe."""
REPORT_S_MAX: Final = 3.0
"""The time that a report waits for probes. For the remaining nodes, the last result applies."""
AT_ONCE: Final = 32
ASKED_MAX: Final = 3
"""The number of members that a new agent asks."""
JOIN_S: Final = 5.0
"""How long a new agent first collects members, because the first one may be as new as itself."""
ANSWER_BYTES_MAX: Final = 100_000
"""The space for the answer to a new agent. It is below the limit of a response between agents."""


@dataclass(slots=True)
class _Stopped:
    """A node without an agent. `keys` are those of its images in use, and the times are the event loop's."""

    name: str
    platform: str
    address: str
    port: int
    keys: list[bytes]
    stopped_at: float
    answered_at: float
    exists: bool = True
    checked_at: float = float("-inf")


class StoppedAgents:
    """Follows the members of `node`.

    - `machine_answers` returns whether a machine runs at an address and a port, whether or not that port is open.
    - `is_registered` returns whether Kubernetes has a Node of this name, or None if that is unknown.
    """

    def __init__(
        self,
        node: Node,
        machine_answers: Callable[[str, int], Awaitable[bool]],
        is_registered: Callable[[str], Awaitable[bool | None]],
    ) -> None:
        self._node = node
        self._machine_answers = machine_answers
        self._is_registered = is_registered
        self._nodes: FIFOCache[str, _Stopped] = FIFOCache(NODES_MAX)

    async def uses(self) -> dict[Use, dict[str, set[str]]]:
        """Return the images that only existing nodes without an agent run, with those nodes' names by platform."""
        unique = self._unique()
        due = [each for each, _ in unique if _now() >= each.checked_at + REUSE_S]
        with suppress(TimeoutError):
            async with asyncio.timeout(REPORT_S_MAX):
                await _for_each(partial(self._check, self._addresses() if due else ()), due)
        found: dict[Use, dict[str, set[str]]] = {}
        for stopped, keys in unique:
            for use in filter(None, map(Use.parse, keys if stopped.exists else ())):
                found.setdefault(use, {}).setdefault(stopped.platform, set()).add(stopped.name)
        return found

    def note(self, member: Member) -> None:
        """Remember the images of a member that has left or failed."""
        keys = set(self._node.keys_of(member.name))
        port = member.attributes.get(PEER_PORT, "")
        # An agent that stops again before it has listed the containers leaves its earlier record as it is.
        if UseFlag.TOLD.value not in keys or not (port.isascii() and port.isdecimal()):
            return
        uses = filter(None, (Use.parse(key) for key in keys if key.startswith(USE_GROUP)))
        running = [use.key for use in uses if keys.isdisjoint((use.finished_key, agent_image_key(use.digest)))]
        platform = member.attributes.get(PLATFORM, "")
        address = member.address_for(self._node.me)
        self._nodes[member.name] = _Stopped(member.name, platform, address, int(port), running, _now(), _now())

    async def follow(self) -> None:
        """Note each member that leaves or fails, until cancelled."""
        async for event in self._node.events():
            if isinstance(event, Left | Failed):
                self.note(event.member)
                await asyncio.sleep(0)

    async def keep_tidy(self) -> None:
        """Forget the nodes that are back or gone, until cancelled."""
        while True:
            await asyncio.sleep(to_tick(PROBE_INTERVAL_S))
            if not self._nodes:
                continue
            for member in self._node.holders(UseFlag.TOLD.value, MEMBERS_MAX):
                self._nodes.pop(member.name, None)
            began = _now()
            await _for_each(partial(self._probe, self._addresses()), list(self._nodes.values()))
            unique = {each.name: keys for each, keys in self._unique()}
            for each in list(self._nodes.values()):
                # Its address may soon be another machine's, and a DaemonSet's old image would then seem to run there.
                if each.answered_at < began and not self._node.member(each.name):
                    each.keys = unique.get(each.name, [])
                if not each.keys or _now() > min(each.answered_at + SILENT_S_MAX, each.stopped_at + KEEP_S):
                    del self._nodes[each.name]

    async def answer_member(self, _query: Mapping[str, str]) -> dict[str, Any]:
        """Return the nodes that have images of their own, for `inherit`."""
        nodes = []
        size = 0
        for each, keys in self._unique():
            texts = []
            size += len(each.name) + len(each.address) + len(each.platform) + 100
            for text in map(bytes.hex, keys):
                size += len(text) + 3
                if size <= ANSWER_BYTES_MAX:
                    texts.append(text)
            if texts:
                place = {"name": each.name, "platform": each.platform, "address": each.address, "port": each.port}
                ages = {"stopped_s": int(_now() - each.stopped_at), "silent_s": int(_now() - each.answered_at)}
                nodes.append(place | ages | {"keys": texts})
        return {"nodes": nodes}

    async def inherit(self, ask: Callable[[str, str], Awaitable[Mapping[str, Any]]]) -> None:
        """Wait for the cluster, and take over what some members report. `ask` returns {} if one does not answer."""
        await anext(self._node.events(), None)
        await asyncio.sleep(JOIN_S)
        members = [each for each in self._node.members() if PLATFORM in each.attributes]
        for member in random.Random().sample(members, min(ASKED_MAX, len(members))):  # noqa: S311 (no secret)
            answer = await ask(member.name, f"/-/{ROUTE}")
            with suppress(KeyError, TypeError, ValueError):
                for each in map(_parse, answer["nodes"]):
                    self._nodes.setdefault(each.name, each)

    def _unique(self) -> list[tuple[_Stopped, list[bytes]]]:
        """Return each node that is still without an agent, with the images that no agent of its platform reports."""
        node = self._node
        platforms: dict[bytes, set[str | None]] = {}
        found = []
        for each in self._nodes.values():
            if each.name == node.me.name or node.member(each.name):
                continue
            for key in set(each.keys) - platforms.keys():
                users = [*node.holders(key, MEMBERS_MAX), *([node.me] if node.holds(key) else [])]
                platforms[key] = {user.attributes.get(PLATFORM) for user in users}
            if keys := [key for key in each.keys if each.platform not in platforms[key]]:
                found.append((each, keys))
        return found

    def _addresses(self) -> set[tuple[str, str]]:
        """Return the addresses and peer ports of the running agents."""
        me = self._node.me
        return {(each.address_for(me), each.attributes.get(PEER_PORT, "")) for each in (me, *self._node.members())}

    async def _check(self, taken: Collection[tuple[str, str]], stopped: _Stopped) -> None:
        is_registered = await self._is_registered(stopped.name)
        stopped.exists = await self._probe(taken, stopped) if is_registered is None else is_registered
        stopped.checked_at = _now()

    async def _probe(self, taken: Collection[tuple[str, str]], stopped: _Stopped) -> bool:
        """Return whether a node's machine answers. It does not if a running agent has `taken` its address."""
        if (stopped.address, str(stopped.port)) in taken:
            return False
        answers = await self._machine_answers(stopped.address, stopped.port)
        if answers:
            stopped.answered_at = _now()
        return answers


async def machine_answers(address: str, port: int) -> bool:
    """Return whether a machine accepts or refuses a connection. Nothing is sent on it."""
    try:
        async with asyncio.timeout(PROBE_S_MAX):
            transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, address, port)
    except ConnectionRefusedError:
        return True
    except OSError, OverflowError, ValueError:
        return False
    transport.abort()
    return True


def _parse(node: Mapping[str, Any]) -> _Stopped:
    """Read an entry of `answer_member`. Raises `KeyError`, `TypeError` or `ValueError`."""
    name, platform, address = (str(node[each]) for each in ("name", "platform", "address"))
    keys = list(map(bytes.fromhex, node["keys"]))
    stopped_at, answered_at = (_now() - max(0, int(node[each])) for each in ("stopped_s", "silent_s"))
    return _Stopped(name, platform, address, int(node["port"]), keys, stopped_at, answered_at)


async def _for_each(action: Callable[[_Stopped], Awaitable[object]], nodes: Collection[_Stopped]) -> None:
    remaining = iter(nodes)

    async def take_turns() -> None:
        for each in remaining:
            await action(each)

    await asyncio.gather(*(take_turns() for _ in range(min(AT_ONCE, len(nodes)))))


def _now() -> float:
    return asyncio.get_running_loop().time()
