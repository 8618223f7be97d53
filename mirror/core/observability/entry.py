"""The journal's entry for one response, and its log line."""

from dataclasses import dataclass
from typing import Final

from mirror.core.content.trace import Step, StepKind
from mirror.core.observability.text import route_text, short_reference, size_text, steps_text

RATE_BYTES_MIN: Final = 1_000_000
"""The minimum size of a response whose rate is logged. The rate of a smaller one would mostly reflect latency."""


SLOW_START_S: Final = 1.0
"""The log mentions a wait for the first byte only if it took this long."""


_REST_FROM_REGISTRY: Final = str(Step(StepKind.RESUMED, "upstream"))


@dataclass(slots=True)  # not frozen, which would make creating one three times as slow
class Entry:
    """One response. The field names are JSON keys of the log and of the local API.

    | field | meaning |
    |---|---|
    | `at` | when the request arrived, in Unix time |
    | `seconds`, `duration_s` | the time until the first byte, and until the last |
    | `source_s` | the time spent waiting for the source after the first byte; the rest was spent on the client |
    | `source`, `holder` | where the content came from, and the peer's name if it came from one |
    | `message` | why there was no content; in the log, this key has the whole line instead |
    | `id` | the request's ID, with which its log line ends |
    | `number` | grows by one with each entry of `Journal.recent` |
    | `face` | the listener: `client`, `peer`, or `piece` for a piece sent to a peer |
    | `kind` | `manifests` or `blobs` |
    | `reader` | the member that sent the request |
    | `size`, `bytes` | the size of the object, and how many bytes were sent |
    | `steps` | messages about the sources that were tried |
    | `tag` | the requested tag, or the tag that was just resolved to this manifest |
    | `resolved` | the digest that a HEAD request for a tag returned |
    | `pull` | the ID of the client's pull (`mirror.core.observability.pulls`), or 0 |
    """

    at: float
    method: str
    status: int
    seconds: float
    source: str = ""
    holder: str = ""
    message: str = ""
    number: int = 0
    id: str = ""
    face: str = "client"
    reader: str = ""
    repository: str = ""
    kind: str = ""
    reference: str = ""
    digest: str = ""
    size: int | None = None
    bytes: int = 0
    duration_s: float = 0.0
    complete: bool = False
    steps: tuple[str, ...] = ()
    source_s: float = 0.0
    tag: str = ""
    resolved: str = ""
    pull: int = 0

    def __str__(self) -> str:
        """The entry as a log line."""
        return _line(self)


def _line(entry: Entry) -> str:
    reader = None if entry.face == "client" else entry.reader
    what = f"{entry.repository} {entry.kind.removesuffix('s')} {short_reference(entry.reference)}"
    if entry.resolved:
        line = f"{entry.repository}:{entry.tag} resolved to {entry.resolved} in {entry.seconds:.2f} s"
    elif entry.digest:
        route = route_text(entry.source, entry.holder, reader)
        if entry.holder and _REST_FROM_REGISTRY in entry.steps:
            route += " and the registry"
        line = f"{what}: {size_text(entry.bytes)} {route} {_timing(entry)}"
    else:
        whom = "" if reader is None else f" to {reader or 'another node'}"
        why = f": {entry.message}" if entry.message else ""
        line = f"{what}: answered {entry.status}{whom} after {entry.seconds:.2f} s{why}"
    return f"{line}{steps_text(entry.steps, entry.holder)} [{entry.id}]"


def _timing(entry: Entry) -> str:
    text = f"in {entry.duration_s:.2f} s"
    if entry.bytes >= RATE_BYTES_MIN and entry.duration_s > 0:
        text += f", {size_text(entry.bytes / entry.duration_s)}/s"
    if entry.seconds >= SLOW_START_S:
        text += f", first byte after {entry.seconds:.1f} s"
    return text if entry.complete else f"{text}, interrupted"
