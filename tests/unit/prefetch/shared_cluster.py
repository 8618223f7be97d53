"""Fake gossip nodes that see each other's keys at once, unless they are on different sides of a partition."""

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from gossip import Member
from gossip.counters import Gauges
from gossip.state.epoch import Epoch
from mirror.p2p.cluster.images_in_use import PLATFORM
from mirror.p2p.cluster.keys import group_of

if TYPE_CHECKING:
    from collections.abc import Iterable


@dataclass
class SharedCluster:
    """The nodes by name."""

    nodes: dict[str, SharedNode] = field(default_factory=dict)

    def add(self, name: str, zone: str = "", **attributes: str) -> SharedNode:
        attributes = {PLATFORM: "linux/amd64"} | attributes
        self.nodes[name] = SharedNode(self, Member(name, Epoch(1, 1), "10.0.0.1", 1, 2, zone, attributes))
        return self.nodes[name]


@dataclass
class SharedNode:
    """The part of `gossip.Node` that the mirror uses."""

    cluster: SharedCluster
    me: Member
    keys: set[bytes] = field(default_factory=set)
    side: int = 0
    """A node sees only the nodes on its own side of a partition."""
    owners_behind: int = 0

    def _others(self) -> list[SharedNode]:
        return [each for each in self.cluster.nodes.values() if each is not self and each.side == self.side]

    def add(self, key: bytes) -> None:
        self.keys.add(key)

    def add_all(self, keys: Iterable[bytes]) -> None:
        self.keys.update(keys)

    def remove(self, key: bytes) -> None:
        self.keys.discard(key)

    def holds(self, key: bytes) -> bool:
        return key in self.keys

    def members(self) -> list[Member]:
        return [each.me for each in self._others()]

    def ranked_last(self, _name: str) -> bool:
        return False

    async def wait_for_holder(self, key: bytes, timeout_s: float) -> list[Member]:
        await asyncio.sleep(timeout_s)
        if not self.holders(key):
            raise TimeoutError
        return self.holders(key)

    def holders(self, key: bytes, limit: int = 64) -> list[Member]:
        return [each.me for each in self._others() if key in each.keys][:limit]

    def keys_in_group(self, group: bytes) -> list[bytes]:
        known = set().union(*(each.keys for each in (self, *self._others())))
        return sorted(key for key in known if group_of(key) == group)

    def gauges(self) -> Gauges:
        return Gauges(len(self._others()), 0, 0, 0, 0, 0, self.owners_behind, 0.0)


def member(name, **attributes):
    return Member(name, (1, 1), "127.0.0.1", 1, 2, attributes=attributes or {PLATFORM: "linux/amd64"})
