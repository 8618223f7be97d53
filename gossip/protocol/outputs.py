"""The actions that a replica returns to its driver, which must carry them out in order."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gossip.state.membership import Member
    from gossip.wire.messages import Message, Sender


@dataclass(frozen=True, slots=True)
class Publish:
    """Send a message to all subscribers of this node."""

    sender: Sender
    message: Message


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message to one member, at the address in its record."""

    sender: Sender
    to: Member
    message: Message


@dataclass(frozen=True, slots=True)
class Reply:
    """Reply to the message that was just received, over the same connection."""

    sender: Sender
    message: Message


@dataclass(frozen=True, slots=True)
class Link:
    """Subscribe to a member's publications, replacing an existing subscription."""

    to: Member


@dataclass(frozen=True, slots=True)
class Unlink:
    """Close the subscription to a member."""

    name: str


@dataclass(frozen=True, slots=True)
class SaveEpoch:
    """Store the epoch counter durably before any later output is sent."""

    counter: int


@dataclass(frozen=True, slots=True)
class SaveKeys:
    """Try to store the keys with which this node ends the epoch `counter`.

    The other replicas hold the same keys, so after a restart this node only has to send the changes.
    """

    counter: int
    keys: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Conflict:
    """Another running node has this node's name. The replica has stopped, and an operator must resolve the conflict."""

    other: Member


Output = Publish | Send | Reply | Link | Unlink | SaveEpoch | SaveKeys | Conflict
