"""Decides which node a follower asks first in a large zone. There is no I/O.

A node that wants a blob *claims* it at the coordinator. The answer may *refer* the node to another follower, which it
then asks for the blob instead of the leader.

If all nodes asked the leader, it would spend its CPU on refusing them, and would then look dead. So the coordinator
sends the first `FAN_OUT` followers to the leader. It refers `FAN_OUT` later followers to each of those, and so on. A
follower is only referred to one that claimed before it, so no two followers wait for each other.
"""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection

FAN_OUT: Final = 8
"""The number of followers that are sent to one node.

It exceeds `mirror.p2p.pieces.uploader.STREAMS_MAX`, so that the leader learns that many nodes want the blob. It also
exceeds `mirror.p2p.coordination.leases.SEVERAL`, so that enough nodes notice when the leader is lost.
"""
REMEMBERED_MAX: Final = 128
"""The maximum number of followers to which other followers are referred.

That is enough for a thousand nodes. In a larger zone, more than `FAN_OUT` followers are referred to each of them.
"""


class Referrals:
    """The followers of one object, in the order of their first claims. It outlasts a change of leader."""

    def __init__(self) -> None:
        self._names: list[str] = []
        self._later = 0  # the number of claims by members that no longer fit into `_names`
        self._leaders: set[str] = set()  # the followers in `_names` that have ever had the lease

    def refer(self, member: str, failed: Collection[str]) -> str | None:
        """Return the follower that a member should ask, or None if it should ask the leader.

        `failed` lists the nodes that the member could not download from. They are skipped.
        """
        # The followers form a tree, stored like a heap. Climb from the member's parent to the first usable ancestor.
        # Position -1 is the leader.
        position = self._position(member) // FAN_OUT - 1
        while position >= 0 and (self._names[position] in failed or self._names[position] in self._leaders):
            position = position // FAN_OUT - 1
        return self._names[position] if position >= 0 else None

    def leads(self, member: str) -> None:
        """Record that a follower was granted the lease, so that no node is referred to it any more.

        That stays so if it loses the lease. It then keeps waiting for the registry instead of following the new leader,
        so it would have no bytes to pass on.
        """
        if member in self._names:
            self._leaders.add(member)

    def _position(self, member: str) -> int:
        if member in self._names:
            return self._names.index(member)
        if len(self._names) < REMEMBERED_MAX:
            self._names.append(member)
            return len(self._names) - 1
        # The list is full. Return a position beyond it, whose parent is one of the followers without children in the
        # list. Each call picks the next of those, so that later members are spread evenly.
        self._later += 1
        return FAN_OUT * (REMEMBERED_MAX - self._later % (REMEMBERED_MAX - REMEMBERED_MAX // FAN_OUT))
