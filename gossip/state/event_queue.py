"""Turns changes of the membership into events for one consumer, in bounded memory.

The queue keeps a *view*: the member list that the consumer will have after all queued events. An event is a difference
between the view and the membership.

When the queue is full, it only counts further changes. Once the consumer has emptied the queue, it gets `Missed` with
that count, and then one or two events for each member in which the view is out of date. The initial events are produced
in the same way, from an empty view.

Invariant: when `pop` returns None, applying all events so far gives exactly the visible members, or for a
`HolderQueue` those of them that hold its key.
"""

from collections import deque
from typing import TYPE_CHECKING, Final

from gossip.state.events import Failed, Joined, Left, Missed, Recovered, Suspected, Updated
from gossip.state.membership import Status, Visibility

if TYPE_CHECKING:
    from collections.abc import Iterable

    from gossip.state.events import Event
    from gossip.state.membership import KnownMember, Member, Membership
    from gossip.state.or_set import ORSet

EVENTS_MAX: Final = 1024
"""The default number of events that wait for one consumer."""


class EventQueue:
    """The events for one consumer. Call `record` with the names of all members whose record or visibility changed.

    The queue holds about `limit` events. The initial events and those that follow `Missed` do not count towards the
    limit. There are up to two of those for each member.
    """

    def __init__(self, membership: Membership, limit: int = EVENTS_MAX) -> None:
        self._membership = membership
        self._limit = limit
        self._events: deque[Event] = deque()
        self._view: dict[str, tuple[Member, Visibility]] = {}
        self._missed = 0
        self._catching_up = 0
        """The number of events at the front of the queue that do not count towards the limit."""
        self._catch_up()

    @property
    def ready(self) -> bool:
        """Whether `pop` would return an event."""
        return bool(self._events or self._missed)

    def record(self, names: Iterable[str]) -> None:
        """Queue the events for these changed members, or count the changes if the queue is full."""
        for name in names:
            if self._missed or len(self._events) - self._catching_up >= self._limit:
                # A member that is hidden both in the view and now would cause no event, so it is not counted.
                if name in self._view or self._listed(name) is not None:
                    self._missed += 1
            else:
                self._compare(name)

    def pop(self) -> Event | None:
        """Remove and return the oldest event, or None if there is none."""
        if self._events:
            self._catching_up = max(0, self._catching_up - 1)
            return self._events.popleft()
        if not self._missed:
            return None
        missed = self._missed
        self._missed = 0
        self._catch_up()
        return Missed(missed)

    def _catch_up(self) -> None:
        for name in sorted(self._view.keys() | self._membership.others.keys()):
            self._compare(name)
        self._catching_up = len(self._events)

    def _listed(self, name: str) -> KnownMember | None:
        """Return a member if it belongs in the view."""
        other = self._membership.others.get(name)
        return None if other is None or other.visibility is Visibility.HIDDEN else other

    def _compare(self, name: str) -> None:
        """Queue the events that bring the consumer's view of one member up to date."""
        other = self._listed(name)
        in_view = self._view.get(name)
        if other is None:
            if in_view is not None:
                del self._view[name]
                self._events.append(self._departure(in_view[0]))
            return
        member = other.member
        visibility = other.visibility
        self._view[name] = (member, visibility)
        if in_view is None:
            self._events.append(Joined(member))
            in_view = member, Visibility.NORMAL
        if visibility is not in_view[1]:
            self._events.append(Suspected(member) if visibility is Visibility.LAST else Recovered(member))
        elif member != in_view[0]:
            self._events.append(Updated(member))

    def _departure(self, last_seen: Member) -> Failed | Left:
        other = self._membership.others.get(last_seen.name)
        member = last_seen if other is None else other.member
        return Failed(member) if other is None or member.status is Status.DOWN else Left(member)


class HolderQueue(EventQueue):
    """The events about the holders of one key. Also call `record_sets` with the owners of all sets that changed."""

    def __init__(self, membership: Membership, sets: ORSet, key: bytes, limit: int) -> None:
        self._sets = sets
        self._key = key
        super().__init__(membership, limit)

    def record_sets(self, owners: Iterable[str]) -> None:
        """Queue the events for those of these owners that have gained or lost the key."""
        self.record(name for name in owners if (name in self._view) != (self._listed(name) is not None))

    def _listed(self, name: str) -> KnownMember | None:
        cell = self._sets.cells.get(name)
        return super()._listed(name) if cell is not None and self._sets.index.holds(cell.slot, self._key) else None
