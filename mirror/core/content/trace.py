"""Records what happened to a request. Metrics, the log line of each pull and the page of recent pulls use these
records.

Each request carries a *trace*. Code that abandons a source, tries a second one or resumes a download adds a *step* to
the trace. `mirror.core.content.response_record` describes the response.

A trace's id follows the pull from node to node, in the header `Skvaller-Request`. A client may choose the id, so the
agent accepts only a short one without special characters.
"""

import re
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple

from mirror.core.errors import CorruptError, OverQuotaError, RefusedError, SourceError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from mirror.core.oci import Digest

STEPS_MAX: Final = 32
"""The maximum number of steps kept for one request. A pull tries only a few sources. Further steps still reach the
metrics.
"""


_random = Random()  # noqa: S311 (an id is no secret)
_ID = re.compile(r"[A-Za-z0-9._-]{1,64}")


class StepKind(StrEnum):
    """The kind of a step.

    The values from `ABSENT` to `OVER_QUOTA` say why a source did not serve the object. The others say how the pull
    continued.
    """

    ABSENT = "absent"
    """The source lacks the object: it is not in the store, the index has no holder, or the registry answered 404."""
    STALE = "stale"
    """A holder did not serve the object: it no longer has it, or a rule for private images forbids sharing it."""
    FULL = "full"
    """All upload slots of the peer are taken."""
    UNAVAILABLE = "unavailable"
    """The source timed out, broke off, or sent an unusable response."""
    CORRUPT = "corrupt"
    """The source's bytes do not match the digest."""
    REFUSED = "refused"
    """The registry refused this client."""
    OVER_QUOTA = "over_quota"
    """The registry is rate limiting (`OverQuotaError`)."""

    HEDGED = "hedged"
    """The source was slow to respond, so a second one was tried in parallel."""
    STALLED = "stalled"
    """The source was too slow, and was abandoned."""
    RESUMED = "resumed"
    """This source continues a response that broke off."""

    LED = "led"
    """This node fetched the object from the registry for all nodes, or from another zone for the nodes of its zone."""
    FOLLOWED = "followed"
    """The object comes from another node's transfer."""
    ESCAPED = "escaped"
    """No peer or coordinator helped in time, so the object came from the registry without a lease."""


MISSES: Final = frozenset(
    {
        StepKind.ABSENT,
        StepKind.STALE,
        StepKind.FULL,
        StepKind.UNAVAILABLE,
        StepKind.CORRUPT,
        StepKind.REFUSED,
        StepKind.OVER_QUOTA,
    }
)
"""The steps in which a source did not serve the object."""

HERD: Final = frozenset({StepKind.LED, StepKind.FOLLOWED, StepKind.ESCAPED})
"""The steps that describe this node's role in a herd."""


class Step(NamedTuple):
    """One step of a request. `source` is `store`, `peer` or `upstream`, and `who` is the member's name, if any."""

    what: StepKind
    source: str
    who: str = ""

    def __str__(self) -> str:
        """Describe the step for the log and the live page."""
        if self.what is StepKind.ABSENT:
            return _ABSENT[self.source]
        if self.what is StepKind.LED and self.source == "peer":
            return "this node led its zone"
        return _MESSAGES[self.what].format(self.who or _NAMES[self.source])


_NAMES: Final = {"store": "the store", "peer": "a peer", "upstream": "the registry"}
_ABSENT: Final = {"store": "not in the store", "peer": "no peer has it", "upstream": "the registry does not have it"}
_MESSAGES: Final = {
    StepKind.STALE: "{} lacks it or may not share it",
    StepKind.FULL: "{} has no free upload slot",
    StepKind.UNAVAILABLE: "{} is unavailable",
    StepKind.CORRUPT: "{} gave wrong bytes",
    StepKind.REFUSED: "{} refused",
    StepKind.OVER_QUOTA: "{} is rate limiting",
    StepKind.HEDGED: "{} was slow, so another one was tried",
    StepKind.STALLED: "{} was too slow",
    StepKind.RESUMED: "resumed from {}",
    StepKind.LED: "this node fetched it for others",
    StepKind.FOLLOWED: "{} was fetching it",
    StepKind.ESCAPED: "no other node sent it in time",
}


@dataclass(slots=True)
class RequestTrace:
    """The id of a request and its steps. `watch` is called with each step when it is added."""

    id: str = field(default_factory=lambda: _random.getrandbits(64).to_bytes(8).hex())
    watch: Callable[[Step], None] | None = None
    steps: list[Step] = field(default_factory=list)
    is_last_known: bool = False
    """Whether the requested tag got its last known image because of an outage."""
    agent_login: str = field(default="", repr=False)
    """The hash of the agent's own login, if a server has served the request for that and not for its client."""
    listed: Collection[Digest] = ()
    """The objects that the requested manifest lists, if the agent has read it."""

    @classmethod
    def of(cls, header: str | None, watch: Callable[[Step], None]) -> RequestTrace:
        """Create the trace for a request with this `Skvaller-Request` header. A missing or invalid id is replaced."""
        return cls(header, watch) if header and _ID.fullmatch(header) else cls(watch=watch)

    @contextmanager
    def failures_of(self, source: str) -> Iterator[None]:
        """If the block raises `SourceError`, add a step with the reason."""
        try:
            yield
        except SourceError as error:
            self.note(_reason(error), source)
            raise

    def note(self, what: StepKind, source: str, who: str = "") -> None:
        """Add a step."""
        step = Step(what, source, who)
        if len(self.steps) < STEPS_MAX:
            self.steps.append(step)
        if self.watch is not None:
            self.watch(step)


def _reason(error: SourceError) -> StepKind:
    match error:
        case RefusedError(status=404):
            return StepKind.ABSENT
        case RefusedError():
            return StepKind.REFUSED
        case OverQuotaError():
            return StepKind.OVER_QUOTA
        case CorruptError():
            return StepKind.CORRUPT
        case _:
            return StepKind.UNAVAILABLE
