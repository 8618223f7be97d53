"""The messages that members exchange. `gossip.wire.codec` encodes them.

Published to all subscribers:

- `Heartbeat`: the sender's record and the head of its set.
- `Members`: member records, which each receiver forwards if they are new. Also sent to single members.
- `Heads`: set versions, which announce a delta that is too large to publish, or a restart with the same keys. Also
  part of the response to `Versions`.
- `Deltas`: changes of sets. Also the response to a `Pull`.

Membership, sent to one member:

- `Join`: a request to join. The response is `Members`.
- `Ping`: a direct probe. The response is `Ack`.
- `PingRequest`: SWIM's ping-req. The response is the target's `Ack`, or a `Nack`.

Anti-entropy, sent to one member (`gossip.protocol.comparison`). A *fingerprint* is one hash over all live members,
and a *bucket* is a group of members with a hash of its own. A *state transfer* is a response in several `Part`s, and
may include *snapshots*, which are complete sets.

- `Compare`: the sender's fingerprint. If the receiver's differs, the response is `Buckets` or `Busy`.
- `Buckets`: the hash of each bucket of the sender's state.
- `Versions`: the sender's versions in the buckets that differ. The response is what the sender lacks, in `Part`s.
- `Pull`: a request to fill gaps in some sets. The response is `Deltas`, or `Part`s if it is large.
- `More`: a request for the next `Part`.
- `Busy`: the response instead of `Buckets` or `Part`s, if the sender is serving too many other members.

For applications, sent to one member:

- `Question`: a request with an opaque payload. The response is `Answer`.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from gossip.state.membership import PROTOCOL, Status

if TYPE_CHECKING:
    from gossip.state.epoch import Epoch
    from gossip.state.membership import Claim, Member
    from gossip.state.or_set import Delta, Head

FINGERPRINT_BYTES: Final = 16
BUCKETS: Final = 256
"""The number of buckets into which anti-entropy divides the members by name."""
BUCKET_BYTES: Final = 8
QUESTION_BYTES_MAX: Final = 128 * 1024
"""The limit for the payload of a `Question` or an `Answer`."""

DELTAS_PER_MESSAGE_MAX: Final = 256
"""The maximum number of deltas in one message."""
HEADS_PER_MESSAGE_MAX: Final = 256
"""The maximum number of heads in one message."""
CLAIMS_PER_MESSAGE_MAX: Final = 128
"""The maximum number of member records in one message."""
VERSIONS_PER_MESSAGE_MAX: Final = 16_384
"""The maximum number of entries in a `Versions` or a `Pull`. It exceeds `MEMBERS_MAX`, so these messages never have to
be split.
"""
PIECES_PER_PART_MAX: Final = 256
"""The maximum number of `Piece`s that the decoder accepts in one `Part`."""
PAIRS_PER_PART_MAX: Final = 256
"""The maximum number of new keys in a `Part`, and of elements in a `Piece`, that the decoder accepts. Senders stay
below it (`gossip.protocol.snapshot_parts.PART_WORK_MAX`).
"""


Standing = tuple[str, "Epoch", int]
"""One entry of a replica's version vector: an owner, and the epoch and version of its set."""


@dataclass(frozen=True, slots=True)
class Sender:
    """The header of every message: the sender's name and epoch, and the protocol version of the message.

    `sequence` numbers publications from 1, and is 0 in all other messages.
    """

    name: str
    epoch: Epoch
    sequence: int = 0
    protocol: int = PROTOCOL


@dataclass(frozen=True, slots=True)
class Version:
    """What the sender knows about one owner.

    `epoch` and `version` identify the sender's copy of the owner's set. `life` and `status` are the incarnation and
    status in the sender's record of the owner.
    """

    owner: str
    epoch: Epoch
    version: int
    life: tuple[Epoch, int]
    status: Status


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The sender's own record, and the head of its own set."""

    member: Member
    head: Head


@dataclass(frozen=True, slots=True)
class Members:
    """Records of any members."""

    claims: tuple[Claim, ...]


@dataclass(frozen=True, slots=True)
class Heads:
    """Heads of any owners' sets. The sender has these versions."""

    heads: tuple[Head, ...]


@dataclass(frozen=True, slots=True)
class Deltas:
    """Deltas of any owners' sets."""

    deltas: tuple[Delta, ...]


@dataclass(frozen=True, slots=True)
class Join:
    """A request to join, with the sender's record.

    The response is a sample of the receiver's records, or its record of the sender if that is LEFT or of a later epoch.
    """

    member: Member


@dataclass(frozen=True, slots=True)
class Ping:
    """A direct probe, with the sender's record and a probe number."""

    member: Member
    number: int


@dataclass(frozen=True, slots=True)
class PingRequest:
    """An indirect probe (ping-req), with the sender's record, a probe number, and the member to ping."""

    member: Member
    number: int
    target: Member


@dataclass(frozen=True, slots=True)
class Ack:
    """The response to a probe, with the probed member's own record and the number of the ping or ping-req."""

    member: Member
    number: int


@dataclass(frozen=True, slots=True)
class Nack:
    """Lifeguard's nack: the sender received the ping-req with this number, but has no ack from its target yet."""

    number: int


@dataclass(frozen=True, slots=True)
class Pull:
    """A request for missing changes. Each entry of `have` names one set and a version, which says what is wanted:

    - Usually it is the version of the sender's copy, which has a gap. The sender wants the changes after it.
    - Version 0 requests a snapshot.
    - The owner's current version, sent to the owner, asks for nothing new. It reports that the sender's copy had the
      wrong audit hash (`gossip.protocol.member_records`).
    """

    have: tuple[Standing, ...]


@dataclass(frozen=True, slots=True)
class Compare:
    """The start of an anti-entropy round, with the sender's record and the fingerprint of its state."""

    member: Member
    fingerprint: bytes


@dataclass(frozen=True, slots=True)
class Buckets:
    """The hash of each of the `BUCKETS` buckets of the sender's state."""

    hashes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Busy:
    """The sender is already serving as many members as it can."""


@dataclass(frozen=True, slots=True)
class Versions:
    """The sender's version of each owner in these buckets.

    An owner that is not listed is unknown to the sender, or has been DOWN or LEFT for too long to be gossiped about.
    """

    buckets: tuple[int, ...]
    versions: tuple[Version, ...]


@dataclass(frozen=True, slots=True)
class Piece:
    """The next elements of an owner's snapshot. `last` marks the end of the snapshot.

    `sequences` and `references` have one entry for each element: the number of the operation that added it, and the
    number of its key in the transfer (see `Part`).
    """

    owner: str
    epoch: Epoch
    version: int
    last: bool
    sequences: tuple[int, ...]
    references: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Part:
    """One part of a state transfer. `last` marks the final part.

    Parts are numbered from 1. `pieces` carry the snapshots, and refer to keys by number. Keys are numbered from 0
    across all parts of a transfer, in order of first appearance. `keys` has those that first appear in this part.
    """

    number: int
    last: bool
    claims: tuple[Claim, ...] = ()
    deltas: tuple[Delta, ...] = ()
    keys: tuple[bytes, ...] = ()
    pieces: tuple[Piece, ...] = ()

    @property
    def substantial(self) -> bool:
        """Whether the part has any content."""
        return bool(self.claims or self.deltas or self.pieces)


@dataclass(frozen=True, slots=True)
class More:
    """A request for one more `Part`."""


@dataclass(frozen=True, slots=True)
class Question:
    """An application's request, with a number that identifies it."""

    number: int
    payload: bytes


@dataclass(frozen=True, slots=True)
class Answer:
    """An application's response to the request with this number."""

    number: int
    payload: bytes


Message = (
    Heartbeat
    | Members
    | Heads
    | Deltas
    | Join
    | Ping
    | PingRequest
    | Ack
    | Nack
    | Compare
    | Buckets
    | Busy
    | Versions
    | Pull
    | Part
    | More
    | Question
    | Answer
)
