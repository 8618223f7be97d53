"""The records of pushed images that nodes gossip, and which record wins for a name. Nothing here does I/O.

A *record* says what a name means. The record with the highest version wins, whoever holds it, also a member that is
down: an older image is never served in place of a newer one. A removal is a record without a digest (a tombstone).

A version is a hybrid logical clock (Kulkarni et al., 2014): the time of the push in milliseconds, or one more than the
highest version that the node knows for the name. So a push beats every push that its node has heard of, whatever the
clocks say. Clocks only decide between the two sides of a partition.

A node gossips *reports* about itself. Each is one key: `H` and the JSON array `[state, member, reason, record]`. All
are in one group. Each blob that a node has is another key: `h` and the digest as in `mirror.cluster.keys`. A
manifest has a second key, with `m`, once all that it lists is there.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

import orjson

from mirror.cluster.keys import PUSH_GROUP, content_key
from mirror.oci import Digest, Kind, Repository, parse_reference

if TYPE_CHECKING:
    from collections.abc import Iterable

    from mirror.oci import Reference

NAME_CHARACTERS_MAX: Final = 300
"""Registry, repository and tag together. A report has to fit into a gossip key of 1,024 bytes."""
REASON_CHARACTERS_MAX: Final = 110
IMAGES_MAX: Final = 2000
"""Names in the whole cluster. Every node keeps all records in memory and places them again after each change."""
TOMBSTONES_MAX: Final = 4000
TOMBSTONE_S: Final = 90 * 86400
"""How long a removal or an expiry is remembered. A node that is away for longer can bring the image back."""
_NUMBER_MAX: Final = 2**62


@dataclass(frozen=True, slots=True)
class Name:
    """What a client pushes to: a tag of a repository, or a digest."""

    repository: Repository
    reference: Reference

    def __str__(self) -> str:
        return f"{self.repository}{'@' if isinstance(self.reference, Digest) else ':'}{self.reference}"


@dataclass(frozen=True, slots=True)
class Record:
    """One push or removal of a name. Times are seconds of Unix time, and `expires_at` is 0 for never.

    `size` counts the bytes of all objects of the image. `subject` is the manifest that this one refers to.
    """

    name: Name
    digest: Digest | None
    size: int = 0
    subject: Digest | None = None
    pushed_at: int = 0
    expires_at: int = 0
    version: int = 0

    @property
    def order(self) -> tuple[int, bytes]:
        """Sorts the records of a name, the winner last. Two with one version were pushed at the same time."""
        return self.version, orjson.dumps(self.to_json())

    def is_live(self, now: float) -> bool:
        """Whether it means an image, which has not expired."""
        return self.digest is not None and not 0 < self.expires_at <= now

    def to_json(self) -> list[str | int]:
        """The fields as they are gossiped and stored."""
        repository, digest, subject = self.name.repository, str(self.digest or ""), str(self.subject or "")
        name = [repository.registry, repository.name, str(self.name.reference)]
        return [*name, digest, subject, self.size, self.pushed_at, self.expires_at, self.version]

    @classmethod
    def from_json(cls, fields: Any) -> Record:
        """Read what `to_json` made, and ignore further fields. Raises `ValueError`."""
        match fields:
            case [str(registry), str(path), str(reference), str(digest), str(subject), *numbers] if len(numbers) >= 4:
                if all(type(each) is int and 0 <= each < _NUMBER_MAX for each in numbers[:4]):
                    name = Name(Repository.parse(registry, path), parse_reference(reference))
                    return cls(name, _digest(digest), numbers[0], _digest(subject), *numbers[1:4])
        raise ValueError("not the record of a pushed image")


class State(Enum):
    """What a member says about itself."""

    ACCEPTS = "accepts"
    """It takes copies. It withdraws this when it shuts down. This report has no record."""
    OFFERS = "offers"
    """A client is pushing this image to it. The record has no version yet."""
    READY = "ready"
    """It has all blobs of an offer."""
    HOLDS = "holds"
    """It has the record and all blobs on its disk."""
    DECLINES = "declines"
    """It could not take a copy, for the given reason."""


@dataclass(frozen=True, slots=True)
class Report:
    """One gossiped key."""

    state: State
    member: str
    record: Record | None = None
    reason: str = ""

    @property
    def key(self) -> bytes:
        """The key's bytes."""
        reason = self.reason.encode("ascii", "replace")[:REASON_CHARACTERS_MAX].decode()
        return PUSH_GROUP + orjson.dumps([self.state.value, self.member, reason, self.record and self.record.to_json()])

    @classmethod
    def parse(cls, key: bytes) -> Report | None:
        """Read a key. Returns None for one that this release does not understand."""
        try:
            match orjson.loads(key[1:]):
                case [State.ACCEPTS.value, str(member), *_]:
                    return cls(State.ACCEPTS, member)
                case [str(state), str(member), str(reason), record, *_]:
                    return cls(State(state), member, Record.from_json(record), reason)
        except ValueError:
            pass
        return None


def object_key(digest: Digest, kind: Kind = Kind.BLOB) -> bytes:
    """The key that says that its owner has an object in its push directory. Every manifest is also a blob."""
    return (b"h" if kind is Kind.BLOB else b"m") + content_key(digest)


@dataclass(slots=True)
class Copies:
    """The members that have a record or an offer, and those that declined it, with their reasons."""

    holders: list[str] = field(default_factory=list)
    declined: dict[str, str] = field(default_factory=dict)


class Catalog:
    """All reports at one moment, including those of members that are down."""

    def __init__(self, reports: Iterable[Report]) -> None:
        self.accepting: set[str] = set()
        self.offers: dict[Record, str] = {}
        """The member that makes each offer."""
        self.winners: dict[Name, Record] = {}
        self._copies: dict[Record, Copies] = {}
        for report in reports:
            if report.record is None:
                self.accepting.add(report.member)
            else:
                self._add(report, report.record)

    def copies(self, record: Record) -> Copies:
        """Who has a record or an offer."""
        return self._copies.get(record) or Copies()

    def find(self, name: Name, now: float) -> Record | None:
        """The image that a name means; None if it was never pushed, was removed or has expired."""
        record = self.winners.get(name)
        return record if record is not None and record.is_live(now) else None

    def losers(self, name: Name) -> list[Record]:
        """The replaced records of a name that members still have."""
        return [each for each in self._copies if each.name == name and each.version and each != self.winners.get(name)]

    def images(self, now: float, repository: Repository | None = None) -> list[Record]:
        """The images of the cluster or of one repository, sorted by name."""
        wanted = (each for each in self.winners.values() if repository in {None, each.name.repository})
        return sorted((each for each in wanted if each.is_live(now)), key=lambda each: str(each.name))

    def tombstones(self, now: float) -> list[Record]:
        """The removed and expired records that are still remembered."""

        def ended_at(record: Record) -> int:
            return record.expires_at or record.pushed_at

        ended = [each for each in self.winners.values() if not each.is_live(now) and ended_at(each) + TOMBSTONE_S > now]
        return sorted(ended, key=lambda each: (ended_at(each), each.order))[-TOMBSTONES_MAX:]

    def stamp(self, record: Record, now: float, after: int = 0) -> Record:
        """The record with a version that beats all known records of its name, and the version `after`."""
        known = self.winners.get(record.name)
        return replace(record, version=max(int(now * 1000), after + 1, known.version + 1 if known else 0))

    def _add(self, report: Report, record: Record) -> None:
        copies = self._copies.setdefault(record, Copies())
        if report.state is State.DECLINES:
            copies.declined[report.member] = report.reason
            return
        copies.holders.append(report.member)
        if report.state is State.OFFERS:
            self.offers[record] = report.member
        elif report.state is State.HOLDS:
            known = self.winners.setdefault(record.name, record)
            if known != record and record.order > known.order:
                self.winners[record.name] = record


def _digest(text: str) -> Digest | None:
    return Digest.parse(text) if text else None
