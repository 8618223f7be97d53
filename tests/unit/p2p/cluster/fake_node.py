"""A fake gossip node, and the facts about tags that are shared through it."""

from dataclasses import dataclass, field
from typing import Any

from gossip import Member
from gossip.state.epoch import Epoch
from mirror.p2p.cluster.keys import group_of
from mirror.p2p.cluster.tags import ClusterTags

NOW = 1_000_000


@dataclass
class FakeNode:
    """A fake gossip node that holds the keys of the whole cluster."""

    keys: set[bytes] = field(default_factory=set)

    @property
    def group_changes(self) -> int:
        return hash(frozenset(self.keys))

    def add(self, key: bytes) -> None:
        self.keys.add(key)

    def remove(self, key: bytes) -> None:
        self.keys.discard(key)

    def holders(self, key: bytes, limit: int) -> list[Any]:
        return [Member("other", Epoch(1, 1), "10.0.0.1", 1, 2, "", {})][:limit]

    def keys_in_group(self, group: bytes) -> list[bytes]:
        return sorted(key for key in self.keys if group_of(key) == group)

    def groups(self) -> list[bytes]:
        return list({group for key in self.keys if (group := group_of(key))})


def cluster_tags(node: FakeNode) -> ClusterTags:
    return ClusterTags(node)  # type: ignore[arg-type]
