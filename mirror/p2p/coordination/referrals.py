"""Which node a follower asks first in a large zone. Pure.

A leader that all nodes ask spends its CPU on refusing them, and then looks dead. So the coordinator sends it only the
first `FAN_OUT` followers, and refers as many to each of those, and so on. A follower is only referred to one that
claimed before it, so no two wait for each other.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection

FAN_OUT: Final = 8
"""It exceeds `mirror.p2p.pieces.uploader.STREAMS_MAX`, so that the leader learns that many nodes want the blob, and
`mirror.p2p.coordination.leases.SEVERAL`, so that enough nodes notice when it is lost."""
REMEMBERED_MAX: Final = 128
"""How many followers can get referrals. That is enough for a thousand nodes; with more, each of them gets more."""


class Referrals:
    """The followers of one object, in the order of their first claims. It outlasts a change of leader."""

    def __init__(self) -> None:
        self._names: list[str] = []
        self._later = 0
        self._leaders: set[str] = set()

    def refer(self, member: str, failed: Collection[str]) -> str | None:
        """The follower that a member should ask, or None for the leader. It skips those that `failed` the member."""
        position = self._position(member) // FAN_OUT - 1
        while position >= 0 and (self._names[position] in failed or self._names[position] in self._leaders):
            position = position // FAN_OUT - 1
        return self._names[position] if position >= 0 else None

    def leads(self, member: str) -> None:
        """A follower was granted the lease. If it loses that again, it still waits for the registry's bytes."""
        if member in self._names:
            self._leaders.add(member)

    def _position(self, member: str) -> int:
        if member in self._names:
            return self._names.index(member)
        if len(self._names) < REMEMBERED_MAX:
            self._names.append(member)
            return len(self._names) - 1
        self._later += 1
        return FAN_OUT * (REMEMBERED_MAX - self._later % (REMEMBERED_MAX - REMEMBERED_MAX // FAN_OUT))
