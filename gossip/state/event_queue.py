"""Turns changes of the membership into events for one consumer, in bounded memory.

The queue keeps a *view*: the member list that the consumer will have after all queued events. An event is a difference
between the view and the membership.

When the queue is full, it only counts further changes. Once the consumer has emptied the queue, it gets `Missed` with
that count, and then one or two events for each member in which the view is out of date. The initial events are produced
in the same way, from an empty view.

Invariant: when `pop` returns None, applying all events so far gives exactly the visible members.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from gossip.state.events import Failed, Joined, Left, Missed, Recovered, Suspected, Updated
from gossip.state.membership import Status, Visibility

if TYPE_CHECKING:
    from collections.abc import Iterable

    from gossip.state.events import Event
    from gossip.state.membership import Member, Membership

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
                self._missed += name in self._view or self._is_visible(name)
            else:
                self._compare(name)

    def pop(self) -> Event | None:
        """Remove and return the oldest event, or None if there is none."""
        if self._events:
            self._catching_up = max(0, self._catching_up - 1)
            return self._events.popleft()
        if not self._missed:
            return None
        missed, self._missed = self._missed, 0
        self._catch_up()
        return Missed(missed)

    def _catch_up(self) -> None:
        for name in sorted(self._view.keys() | self._membership.others.keys()):
            self._compare(name)
        self._catching_up = len(self._events)

    def _is_visible(self, name: str) -> bool:
        other = self._membership.others.get(name)
        return other is not None and other.visibility is not Visibility.HIDDEN

    def _compare(self, name: str) -> None:
        """Queue the events that bring the consumer's view of one member up to date."""
        other, in_view = self._membership.others.get(name), self._view.get(name)
        if other is None or other.visibility is Visibility.HIDDEN:
            if in_view is not None:
                del self._view[name]
                member = in_view[0] if other is None else other.member
                self._events.append(Left(member) if member.status is Status.LEFT else Failed(member))
            return
        member, visibility = self._view[name] = other.member, other.visibility
        if in_view is None:
            self._events.append(Joined(member))
            in_view = member, Visibility.NORMAL
        if visibility is not in_view[1]:
            self._events.append(Suspected(member) if visibility is Visibility.LAST else Recovered(member))
        elif member != in_view[0]:
            self._events.append(Updated(member))
