"""Answers `holders` and `members` queries in microseconds, by combining the index with the members' visibility.

Holders have one of three ranks: in this node's zone, in another zone, or ranked last. The index returns a key's holders
as *slots*, small integers that each stand for one member's set of keys (its cell). Each rank has a list that maps a
slot to its member, or to None if the member does not have this rank. Changes are applied lazily at the next query,
which takes a few microseconds for each changed member.
"""

from bisect import bisect_left, insort
from itertools import islice
from typing import TYPE_CHECKING, Final

from gossip.state.membership import Visibility

if TYPE_CHECKING:
    from gossip.state.membership import KnownMember, Member, Membership
    from gossip.state.or_set import ORSet

RANKS: Final = 3
OUTDATED_MAX: Final = 256
"""The number of pending changes at which they are applied without waiting for a query."""


class Lookup:
    """Queries one replica's state. Call `outdated` whenever a member's record, visibility or slot changes.

    `held` has the keys of all members.
    """

    def __init__(self, membership: Membership, held: ORSet) -> None:
        self._membership = membership
        self._sets = held
        self._outdated: dict[str, None] = {}
        self._positions: dict[str, tuple[int, int]] = {}
        """The rank and the slot of each visible member that has a cell."""
        self._ranks: list[list[Member | None]] = [[] for _ in range(RANKS)]
        self._sizes = [0] * RANKS
        """The number of members of each rank."""
        self._visible: dict[str, Visibility] = {}
        self._listed: dict[Visibility, list[str]] = {Visibility.NORMAL: [], Visibility.LAST: []}
        """The sorted names of the visible members, by visibility."""

    def outdated(self, name: str) -> None:
        """Mark a member as changed."""
        self._outdated[name] = None
        if len(self._outdated) >= OUTDATED_MAX:
            self._update()

    def holders(self, key: bytes, limit: int | None = None, start: int = 0) -> list[Member]:
        """Return up to `limit` other visible members that hold a key.

        Members of this node's zone come first, and members that are ranked last come last. If there are more holders
        than `limit`, `start` is the offset at which the selection begins. Pass a random number to spread the load.
        """
        self._update()
        slots = self._sets.index.slots(key)
        if limit is not None and len(slots) > limit:
            start %= len(slots)
            slots = slots[start:] + slots[:start]  # type: ignore[operator]  # a tuple or an array
        holders: list[Member] = []
        for rank, size in zip(self._ranks, self._sizes, strict=True):
            if size:
                remaining = None if limit is None else limit - len(holders)
                holders.extend(islice(filter(None, map(rank.__getitem__, slots)), remaining))
        return holders

    def members(self) -> list[Member]:
        """Return the other visible members, sorted by name, with those that are ranked last at the end."""
        self._update()
        others = self._membership.others
        return [others[name].member for names in self._listed.values() for name in names]

    def check(self) -> None:
        """Assert that the incrementally updated lists equal freshly built ones."""
        self._update()
        fresh = Lookup(self._membership, self._sets)
        for name in self._membership.others:
            fresh.outdated(name)
        fresh._update()
        assert (fresh._positions, fresh._ranks, fresh._sizes) == (self._positions, self._ranks, self._sizes)
        assert fresh.members() == self.members()

    def _update(self) -> None:
        # Cells that are still being received have slots in the index too, so the lists must cover every slot.
        if missing := self._sets.index.slots_claimed - len(self._ranks[0]):
            for rank in self._ranks:
                rank.extend([None] * missing)
        if not self._outdated:
            return
        outdated = self._outdated
        self._outdated = {}
        # A slot may have moved to another member, so clear all old entries before setting new ones.
        for name in outdated:
            if (position := self._positions.pop(name, None)) is not None:
                self._ranks[position[0]][position[1]] = None
                self._sizes[position[0]] -= 1
        for name in outdated:
            other = self._membership.others.get(name)
            cell = self._sets.cells.get(name)
            self._list(name, other)
            if other is not None and cell is not None and other.visibility is not Visibility.HIDDEN:
                number = self._rank(other)
                self._positions[name] = number, cell.slot
                self._ranks[number][cell.slot] = other.member
                self._sizes[number] += 1

    def _list(self, name: str, other: KnownMember | None) -> None:
        """Move a member to the sorted list for its visibility, or remove it if it is hidden or unknown (None)."""
        before = self._visible.get(name, Visibility.HIDDEN)
        after = Visibility.HIDDEN if other is None else other.visibility
        if before is after:
            return
        if names := self._listed.get(before):
            del names[bisect_left(names, name)]
            del self._visible[name]
        if after is not Visibility.HIDDEN:
            insort(self._listed[after], name)
            self._visible[name] = after

    def _rank(self, other: KnownMember) -> int:
        if other.visibility is Visibility.LAST:
            return 2
        return 0 if other.member.zone == self._membership.me.zone else 1
