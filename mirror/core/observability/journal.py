"""What became of the last requests: so that it can be told afterwards what was pulled, from where, and why.

A journal listens at the HTTP edge (`mirror.core.content.trace.Observer`) and passes on what it hears. Of each answer it
keeps an entry and writes one line to the log: no credentials, no bytes. It also knows the answers that are being given
now.

It keeps the latest `RECENT_MAX` entries of content in their order, and for each object and tag that the runtime asked
for the last one, of `ENTRIES_MAX`.
"""

from __future__ import annotations

import logging
import time
from collections import OrderedDict, deque
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final

from mirror.core.observability.logs import AnswerRecord
from mirror.core.observability.text import route_text, size_text, steps_text
from mirror.core.oci import Tag

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mirror.core.content.source import Request
    from mirror.core.content.trace import Observer, ResponseRecord, Step

log = logging.getLogger("mirror.journal")

ENTRIES_MAX: Final = 2048
"""About 2 MB. A pull of an image makes about ten."""
RECENT_MAX: Final = 512
MESSAGE_CHARACTERS_MAX: Final = 500
RATE_BYTES_MIN: Final = 1_000_000
"""The log shows no rate for smaller responses, because it would mostly reflect latency."""
SLOW_START_S: Final = 1.0
"""The log mentions a wait for the first byte only if it took this long."""
PIECE: Final = "piece"
"""What is given in pieces is seen while it is given, and not kept."""


@dataclass(slots=True)  # not frozen, which would take three times as long to make for each answer
class Entry:
    """One answer: when (Unix time), what, after how many seconds it began, who gave the content, or why nobody did.

    `number` grows by one with each entry of content. `face` is `client`, `peer`, or `piece` for what a peer gets in
    pieces; `reader` names the member that asked. `steps` are the sources that were left, in words. `duration_s` and
    `bytes` are those of the whole answer. For `source_s` of it more content was waited for after the first byte; the
    rest of the time the client took. `tag` is set on the manifest that starts a pull by tag. `resolved` is the digest
    with which a HEAD for a tag was answered.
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

    def __str__(self) -> str:
        """The entry in one line for people."""
        return _line(self)


class Journal:
    """The entries, and the answers that are being given now."""

    def __init__(self) -> None:
        self._last: OrderedDict[tuple[str, str], Entry] = OrderedDict()
        self._recent: deque[Entry] = deque(maxlen=RECENT_MAX)
        self._running: dict[ResponseRecord, str] = {}
        self._number = 0
        self._tags: OrderedDict[tuple[str, str], str] = OrderedDict()
        """Tags by repository and digest, from a runtime's HEAD for the tag until its GET for the digest."""

    def face(self, name: str, then: Observer) -> FaceJournal:
        """The observer of one HTTP face, `client`, `peer` or `piece`; it passes on what it hears."""
        return FaceJournal(self, name, then)

    def last(self, registry: str, path: str) -> Entry | None:
        """The last answer about `<name>/manifests/<reference>` or `<name>/blobs/<digest>` of a registry."""
        return self._last.get((registry, path))

    def recent(self, after: int = 0, limit: int = RECENT_MAX) -> list[Entry]:
        """The latest entries of content, the newest first, as far as they are newer than the number `after`."""
        return list(islice((entry for entry in reversed(self._recent) if entry.number > after), limit))

    def running(self) -> Iterator[Entry]:
        """The answers that are being given now, as far as they are."""
        for answer, face in self._running.items():
            yield _entry(answer, face, 0)

    def begin(self, answer: ResponseRecord, face: str) -> None:
        """A status line goes out."""
        if answer.content is not None:
            self._running[answer] = face
        elif answer.request is not None:
            entry = _entry(answer, face, 0)
            if face == "client":
                self._note(answer.request, entry)
                if answer.described:
                    self._note_tag(entry, str(answer.described))
            _write(_level(entry), entry)

    def end(self, answer: ResponseRecord, face: str) -> None:
        """The content has been sent, or source or client broke off."""
        self._running.pop(answer, None)
        assert answer.request is not None
        if face == PIECE:  # there are a hundred of each object
            log.debug("%s", _entry(answer, face, 0))
            return
        self._number += 1
        entry = _entry(answer, face, self._number)
        self._recent.append(entry)
        if face == "client":
            resolved_from = self._tags.pop((entry.repository, entry.digest), "")
            entry.tag = entry.tag or resolved_from
            self._note(answer.request, entry)
        _write(logging.INFO, entry)

    def _note_tag(self, entry: Entry, digest: str) -> None:
        self._tags.pop((entry.repository, digest), None)
        if entry.tag:
            entry.resolved = digest
            self._tags[entry.repository, digest] = entry.tag
            if len(self._tags) > RECENT_MAX:
                self._tags.popitem(last=False)

    def _note(self, request: Request, entry: Entry) -> None:
        key = (request.repository.registry, f"{request.repository.name}/{entry.kind}/{entry.reference}")
        self._last[key] = entry
        self._last.move_to_end(key)
        if len(self._last) > ENTRIES_MAX:
            self._last.popitem(last=False)


class FaceJournal:
    """Writes what one face does into the journal, then tells the next observer."""

    def __init__(self, journal: Journal, face: str, then: Observer) -> None:
        self._journal = journal
        self._face = face
        self._then = then

    def noted(self, step: Step) -> None:
        """A step was taken; the trace has it."""
        self._then.noted(step)

    def answered(self, answer: ResponseRecord) -> None:
        """A status line goes out."""
        self._journal.begin(answer, self._face)
        self._then.answered(answer)

    def ended(self, answer: ResponseRecord) -> None:
        """The content has been sent, or source or client broke off."""
        self._journal.end(answer, self._face)
        self._then.ended(answer)


def _entry(answer: ResponseRecord, face: str, number: int) -> Entry:
    request, content = answer.request, answer.content
    assert request is not None
    since_s = time.monotonic() - answer.began_at
    return Entry(  # by position: with so many names the call takes twice as long
        time.time() - since_s,
        answer.method,
        answer.status,
        answer.first_byte_s,
        answer.source,
        content.holder if content else "",
        answer.message[:MESSAGE_CHARACTERS_MAX],
        number,
        request.trace.id,
        face,
        answer.reader,
        str(request.repository),
        request.kind.value,
        str(request.reference),
        str(content.descriptor.digest) if content else "",
        content.descriptor.size if content else None,
        answer.progress(),
        answer.duration_s or since_s,
        answer.complete,
        tuple(map(str, request.trace.steps)),
        answer.source_s,
        str(request.reference) if isinstance(request.reference, Tag) else "",
    )


def _write(level: int, entry: Entry) -> None:
    if log.isEnabledFor(level):
        log.handle(AnswerRecord(log.name, level, entry))


def _level(entry: Entry) -> int:
    """A HEAD for a digest, and a refusal that is the registry's own, are part of every pull."""
    return logging.INFO if entry.resolved or entry.source == "aside" else logging.DEBUG


def _line(entry: Entry) -> str:
    reader = None if entry.face == "client" else entry.reader
    what = f"{entry.repository} {entry.kind.removesuffix('s')} {_short(entry.reference)}"
    if entry.resolved:
        line = f"{entry.repository}:{entry.tag} resolved to {entry.resolved} in {entry.seconds:.2f} s"
    elif entry.digest:
        line = f"{what}: {size_text(entry.bytes)} {route_text(entry.source, entry.holder, reader)} {_timing(entry)}"
    else:
        whom = "" if reader is None else f" to {reader or 'another node'}"
        why = f": {entry.message}" if entry.message else ""
        line = f"{what}: answered {entry.status}{whom} after {entry.seconds:.2f} s{why}"
    return f"{line}{steps_text(entry.steps, entry.holder)} [{entry.id}]"


def _short(reference: str) -> str:
    """A tag, or a digest with its first 12 digits. That is enough for `skvaller find` and `skvaller explain`."""
    algorithm, colon, digits = reference.partition(":")
    return f"{algorithm}{colon}{digits[:12]}"


def _timing(entry: Entry) -> str:
    text = f"in {entry.duration_s:.2f} s"
    if entry.bytes >= RATE_BYTES_MIN and entry.duration_s > 0:
        text += f", {size_text(entry.bytes / entry.duration_s)}/s"
    if entry.seconds >= SLOW_START_S:
        text += f", first byte after {entry.seconds:.1f} s"
    return text if entry.complete else f"{text}, interrupted"
