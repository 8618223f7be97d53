"""The events that `Node.events` yields when the member list changes.

Events describe this node's own view, which is what `Node.members` and `Node.ranked_last` return. For each member they
follow this sequence, which starts again if the member comes back:

    Joined, then any number of Updated, Suspected and Recovered, then Failed or Left

`Suspected` and `Recovered` alternate. Every event carries the member's record at the time of the change.

`Node.watch` yields the same events for the list that `Node.holders` returns. A member also joins that list when it adds
the key, and leaves it when it removes the key.
"""

from dataclasses import dataclass

from gossip.state.membership import Member


@dataclass(frozen=True, slots=True)
class MemberEvent:
    """The base class of the events about one member."""

    member: Member


@dataclass(frozen=True, slots=True)
class Joined(MemberEvent):
    """The member appeared in `Node.members`. A subscription starts with this event for each current member."""


@dataclass(frozen=True, slots=True)
class Updated(MemberEvent):
    """The member's record changed, but not its visibility.

    For example, it restarted. Or it went from SUSPECT to DOWN but is not hidden yet, as when many members fail at once.
    """


@dataclass(frozen=True, slots=True)
class Suspected(MemberEvent):
    """The member may have failed, and is now ranked last.

    This node's own connection to it can be the only evidence, so the record's status may still be ALIVE.
    """


@dataclass(frozen=True, slots=True)
class Recovered(MemberEvent):
    """The suspected member is responding again, and is no longer ranked last."""


@dataclass(frozen=True, slots=True)
class Failed(MemberEvent):
    """The member was removed from `Node.members` because it is DOWN, or was forgotten after a long isolation."""


@dataclass(frozen=True, slots=True)
class Left(MemberEvent):
    """The member was removed from `Node.members` because it announced that it leaves."""


@dataclass(frozen=True, slots=True)
class Missed:
    """The consumer fell behind. `changes` is the number of changes of members that were not queued.

    The events that follow give the net effect of those changes, so a consumer that applies all events still has the
    right member list.
    """

    changes: int


Event = Joined | Updated | Suspected | Recovered | Failed | Left | Missed
