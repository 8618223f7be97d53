"""Chooses the coordinator of an object, by rendezvous hashing over the live members.

Each pair of member and object has a weight that all nodes compute in the same way, and the member with the highest
weight coordinates the object. No agreement protocol is needed. When a member leaves, only the objects that it
coordinated get a new coordinator (Thaler and Ravishankar, "Using name-based mappings to increase hit rates", 1998).
"""

from dataclasses import dataclass
from functools import lru_cache, partial
from hashlib import blake2b
from heapq import nlargest
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

RANKS: Final = 3
"""The number of coordinators that a node tries, in order, before it continues without one."""
OBJECTS_MAX: Final = 32
"""The number of rankings that are cached. Each claim, renewal and release of an object needs the same ranking."""

_MASK: Final = 2**64 - 1


@dataclass(frozen=True, slots=True)
class LiveMember:
    """The name and zone of a live member."""

    name: str
    zone: str


class Roster:
    """The live members, including this node (`me`). Ranking them for an object takes linear time."""

    def __init__(self, me: LiveMember, others: Iterable[LiveMember]) -> None:
        self.me = me
        members_with_zone = [(_hash(member.name.encode()), member.name, member.zone) for member in (me, *others)]
        cluster = [(number, name) for number, name, _ in members_with_zone]
        zone = [(number, name) for number, name, member_zone in members_with_zone if member_zone == me.zone]
        self.size = len(zone)
        """The number of members in this node's zone."""
        self.zoned = len(zone) < len(members_with_zone)
        """Whether there are members in other zones."""
        self._in_zone = lru_cache(OBJECTS_MAX)(partial(_ranked, zone))
        self._in_cluster = lru_cache(OBJECTS_MAX)(partial(_ranked, cluster))

    def in_zone(self, key: bytes) -> list[str]:
        """Return an object's coordinator in this node's zone, followed by its fallbacks."""
        return list(self._in_zone(key))

    def in_cluster(self, key: bytes) -> list[str]:
        """Return an object's coordinator among all members, followed by its fallbacks."""
        return list(self._in_cluster(key))


def by_weight(names: Iterable[str], key: bytes) -> list[str]:
    """Return all `names`, ordered from the highest weight for the object `key` to the lowest."""
    members = [(_hash(name.encode()), name) for name in names]
    return _ranked(members, key, len(members))


def _ranked(members: list[tuple[int, str]], key: bytes, count: int = RANKS) -> list[str]:
    salt = _hash(key)
    weights = [((number ^ salt) * 0x9E3779B97F4A7C15 & _MASK, number, name) for number, name in members]
    # The product's low bits depend on only a few bits of the hash, so mix in its high half and multiply again.
    heaviest = nlargest(count, weights, key=lambda entry: (entry[0] ^ entry[0] >> 32) * 0xD6E8FEB86659FD93 & _MASK)
    return [name for _, _, name in heaviest]


def _hash(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=8, usedforsecurity=False).digest(), "big")
