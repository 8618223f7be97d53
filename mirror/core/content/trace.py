"""What happened to a request. Metrics, the log line of each pull and the page of recent pulls are all made from this.

Each request carries a *trace*. Code that leaves a source, asks a second one or resumes adds a *step* to it. A
`ResponseRecord` is what the client got: the status, the content, how much of it and how fast. The HTTP edge reports
both to an `Observer`.

A trace's id follows the pull from node to node, in the header `Skvaller-Request`. A client may choose it, so it is
accepted only if it is short and plain.
"""

from __future__ import annotations

import re
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from mirror.core.errors import CorruptError, OverQuotaError, RefusedError, SourceError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from mirror.core.content.source import Content, Request
    from mirror.core.oci import Digest

STEPS_MAX: Final = 32
"""Steps kept of one request. A pull tries a handful of sources; what exceeds this is still counted."""


_random = Random()  # noqa: S311 (an id is no secret)
_ID = re.compile(r"[A-Za-z0-9._-]{1,64}")


class What(StrEnum):
    """What a step was. The first part says why a source did not give the object; the rest how the pull went on."""

    ABSENT = "absent"
    """It does not have the object: not in the store, no holder in the index, a 404 of the registry."""
    STALE = "stale"
    """A peer that the index names as a holder no longer has it."""
    FULL = "full"
    """All upload slots of the peer are taken."""
    UNAVAILABLE = "unavailable"
    """It did not answer in time, broke off, or answered what cannot be used."""
    CORRUPT = "corrupt"
    """Its bytes do not have the digest."""
    REFUSED = "refused"
    """The registry said no to this client."""
    OVER_QUOTA = "over_quota"
    """The registry rate limits this client (429)."""

    HEDGED = "hedged"
    """It was slow, so another one was tried as well."""
    STALLED = "stalled"
    """It sent much less than other peers, and was abandoned."""
    RESUMED = "resumed"
    """The rest of an answer that broke off comes from here."""

    LED = "led"
    """This node fetched the object from upstream for all nodes (or, from another zone, for those of its zone)."""
    FOLLOWED = "followed"
    """The object comes from another node's transfer."""
    ESCAPED = "escaped"
    """No peer or coordinator helped in time, so the object came from the registry without a lease."""


ASIDE: Final = frozenset({404, 503})
"""The answers after which a runtime asks the registry itself."""

MISSES: Final = frozenset(
    {What.ABSENT, What.STALE, What.FULL, What.UNAVAILABLE, What.CORRUPT, What.REFUSED, What.OVER_QUOTA}
)

HERD: Final = frozenset({What.LED, What.FOLLOWED, What.ESCAPED})


class Step(NamedTuple):
    """`source` is one of `store`, `peer`, `upstream`; `who` names the member, where there is one."""

    what: What
    source: str
    who: str = ""

    def __str__(self) -> str:
        """The step in words, as the log and the page tell it."""
        if self.what is What.ABSENT:
            return _ABSENT[self.source]
        if self.what is What.LED and self.source == "peer":
            return "this node led its zone"
        return _WORDS[self.what].format(self.who or _NAMES[self.source])


_NAMES: Final = {"store": "the store", "peer": "a peer", "upstream": "the registry"}
_ABSENT: Final = {"store": "not in the store", "peer": "no peer has it", "upstream": "the registry does not have it"}
_WORDS: Final = {
    What.STALE: "{} no longer has it",
    What.FULL: "{} has no free upload slot",
    What.UNAVAILABLE: "{} is unavailable",
    What.CORRUPT: "{} gave wrong bytes",
    What.REFUSED: "{} refused",
    What.OVER_QUOTA: "{} is rate limiting",
    What.HEDGED: "{} was slow, so another one was tried",
    What.STALLED: "{} was too slow",
    What.RESUMED: "resumed from {}",
    What.LED: "this node fetched it for others",
    What.FOLLOWED: "{} was fetching it",
    What.ESCAPED: "no other node sent it in time",
}


@dataclass(slots=True)
class RequestTrace:
    """The id of a request and the steps that were taken for it; `watch` is called with each at once."""

    id: str = field(default_factory=lambda: _random.getrandbits(64).to_bytes(8).hex())
    watch: Callable[[Step], None] | None = None
    steps: list[Step] = field(default_factory=list)

    @classmethod
    def of(cls, header: str | None, watch: Callable[[Step], None]) -> RequestTrace:
        """The trace of a request that came with this header; one without a usable id gets its own."""
        return cls(header, watch) if header and _ID.fullmatch(header) else cls(watch=watch)

    @contextmanager
    def failures_of(self, source: str) -> Iterator[None]:
        """Note why a source did not help, when it fails."""
        try:
            yield
        except SourceError as error:
            self.note(_reason(error), source)
            raise

    def note(self, what: What, source: str, who: str = "") -> None:
        """Add a step."""
        step = Step(what, source, who)
        if len(self.steps) < STEPS_MAX:
            self.steps.append(step)
        if self.watch is not None:
            self.watch(step)


@dataclass(slots=True, eq=False)
class ResponseRecord:
    """What the client got; it is filled in while the answer is given. Durations are in seconds from its beginning."""

    began_at: float
    """By the monotonic clock."""
    method: str = "GET"
    reader: str = ""
    """The member that asks, as it says; "" for the runtime."""
    request: Request | None = None
    """None when the client meant no object: a listing, nonsense."""
    status: int = 0
    content: Content | None = None
    """None when the client got none."""
    message: str = ""
    """Why it got none."""
    first_byte_s: float = 0.0
    """Until the status line, which goes out when the first bytes have arrived."""
    duration_s: float = 0.0
    """Until the last byte."""
    source_s: float = 0.0
    """Of this, how long more content was waited for after the first bytes; the rest the client took."""
    progress: Callable[[], int] = int
    """How many bytes of content went out, also while they do."""
    complete: bool = False
    """Whether all did."""
    described: Digest | None = None
    """The digest in a successful response without content, such as to a HEAD."""

    @property
    def source(self) -> str:
        """Where the content comes from, as `Content.source` says.

        Without content: `aside` when the runtime is sent to the registry, else `none`.
        """
        if self.content is not None:
            return self.content.source
        return "aside" if self.request is not None and self.status in ASIDE else "none"


class Observer(Protocol):
    """Receives the steps and results of requests."""

    def noted(self, step: Step) -> None:
        """A step was taken for a request."""
        ...

    def answered(self, answer: ResponseRecord) -> None:
        """A status line goes out. Is there content, then `ended` follows."""
        ...

    def ended(self, answer: ResponseRecord) -> None:
        """The content has been sent, or source or client broke off."""
        ...


def _reason(error: SourceError) -> What:
    match error:
        case RefusedError(status=404):
            return What.ABSENT
        case RefusedError():
            return What.REFUSED
        case OverQuotaError():
            return What.OVER_QUOTA
        case CorruptError():
            return What.CORRUPT
        case _:
            return What.UNAVAILABLE
