"""Records recent requests, so that the log, the status page and the commands can show what was pulled, from where, and
why.

The journal observes the HTTP listeners (`mirror.core.content.response_record.Observer`) and forwards each event to the
next observer. It makes an entry and a log line for each response to a request for an object. Entries contain neither
credentials nor content.

Each response is recorded under the name of its listener: `client` or `peer`, or `piece` for a piece
of a blob that is sent to a peer. A response has *content* if it carries the object's bytes, unlike an error or the
response to a HEAD.

The journal keeps:

- the responses in progress;
- the latest `RECENT_MAX` finished responses with content, except pieces, and those at which a pull failed;
- the last response for each of the `ENTRIES_MAX` objects and tags that local clients requested most recently.
"""

import logging
import time
from collections import deque
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING, Final

from cachetools import FIFOCache

from mirror.core.observability.entry import Entry
from mirror.core.observability.logs import ResponseLogRecord
from mirror.core.oci import Tag

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mirror.core.content.response_record import Observer, ResponseRecord
    from mirror.core.content.source import Request
    from mirror.core.content.trace import Step
    from mirror.core.observability.pulls import PullTracker

log = logging.getLogger("mirror.journal")

ENTRIES_MAX: Final = 2048
"""The maximum number of objects and tags whose last response is kept. They take about 2 MB, and an image has
about ten.
"""
RECENT_MAX: Final = 512
MESSAGE_CHARACTERS_MAX: Final = 500
PIECE: Final = "piece"
"""The value of `face` for pieces sent to peers. These responses are listed while in progress, but not kept
afterwards.
"""


class Journal:
    """The recent responses, and those in progress. `pulls` groups those to clients into image pulls."""

    def __init__(self, pulls: PullTracker) -> None:
        self.pulls = pulls
        self.pulls.on_failure = self._add_failure
        self._last: FIFOCache[tuple[str, str], Entry] = FIFOCache(ENTRIES_MAX)
        self._recent: deque[Entry] = deque(maxlen=RECENT_MAX)
        self._running: dict[ResponseRecord, str] = {}
        self._number = 0
        self._tags: FIFOCache[tuple[str, str], str] = FIFOCache(RECENT_MAX)
        """The tags that were just resolved, by repository and digest. An entry lasts from a runtime's HEAD for the tag
        until its GET for the digest, whose journal entry then shows the tag.
        """

    def listener(self, name: str, then: Observer) -> ListenerJournal:
        """The observer for one listener (`client`, `peer` or `piece`). It forwards every event to `then`."""
        return ListenerJournal(self, name, then)

    def last(self, registry: str, path: str) -> Entry | None:
        """The last response for `<name>/manifests/<reference>` or `<name>/blobs/<digest>` of a registry."""
        return self._last.get((registry, path))

    def recent(self, after: int = 0, limit: int = RECENT_MAX) -> list[Entry]:
        """The latest responses that had content or failed a pull, newest first, with a number above `after`."""
        self.pulls.review()
        return list(islice((entry for entry in reversed(self._recent) if entry.number > after), limit))

    def running(self) -> Iterator[Entry]:
        """The responses in progress, with their progress so far."""
        for answer, listener in self._running.items():
            yield _entry(answer, listener, 0)

    def begin(self, answer: ResponseRecord, listener: str) -> None:
        """Record that a status line is sent. A response without content is logged now, and any other when it ends."""
        if answer.content is not None:
            self._running[answer] = listener
            if listener == "client":
                self.pulls.begin(answer)
        elif answer.request is not None:
            entry = _entry(answer, listener, 0)
            if listener == "client":
                self.pulls.end(answer, entry)
                self._remember(answer.request, entry)
                if answer.described:
                    self._remember_tag(entry, str(answer.described))
            _write(_level(entry), entry)

    def end(self, answer: ResponseRecord, listener: str) -> None:
        """Record that the content was sent in full, or that the source or the client aborted."""
        self._running.pop(answer, None)
        assert answer.request is not None
        if listener == PIECE:  # Pieces are not kept, because a blob can have hundreds.
            log.debug("%s", _entry(answer, listener, 0))
            return
        self._number += 1
        entry = _entry(answer, listener, self._number)
        self._recent.append(entry)
        if listener == "client":
            self.pulls.end(answer, entry)
            resolved_from = self._tags.pop((entry.repository, entry.digest), "")
            entry.tag = entry.tag or resolved_from
            self._remember(answer.request, entry)
        _write(logging.INFO, entry)

    def _add_failure(self, miss: Entry) -> None:
        self._number += 1
        self._recent.append(replace(miss, number=self._number))

    def _remember_tag(self, entry: Entry, digest: str) -> None:
        """Record that a HEAD for a tag returned `digest`. A HEAD for the digest itself clears an earlier tag."""
        self._tags.pop((entry.repository, digest), None)
        if entry.tag:
            entry.resolved = digest
            self._tags[entry.repository, digest] = entry.tag

    def _remember(self, request: Request, entry: Entry) -> None:
        key = (request.repository.registry, f"{request.repository.name}/{entry.kind}/{entry.reference}")
        self._last[key] = entry


class ListenerJournal:
    """Records one listener's responses in the journal, and forwards each event to the next observer."""

    def __init__(self, journal: Journal, listener: str, then: Observer) -> None:
        self._journal = journal
        self._listener = listener
        self._then = then

    def noted(self, step: Step) -> None:
        """Forward a step. The entry gets it later from the request's trace."""
        self._then.noted(step)

    def answered(self, answer: ResponseRecord) -> None:
        """Record and forward the start of a response."""
        self._journal.begin(answer, self._listener)
        self._then.answered(answer)

    def ended(self, answer: ResponseRecord) -> None:
        """Record and forward the end of a response."""
        self._journal.end(answer, self._listener)
        self._then.ended(answer)


def _entry(answer: ResponseRecord, listener: str, number: int) -> Entry:
    request = answer.request
    content = answer.content
    assert request is not None
    since_s = time.monotonic() - answer.began_at
    return Entry(  # positional, because keywords would double the time of this call
        time.time() - since_s,
        answer.method,
        answer.status,
        answer.first_byte_s,
        answer.source,
        content.holder if content else "",
        answer.message[:MESSAGE_CHARACTERS_MAX],
        number,
        request.trace.id,
        listener,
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
        log.handle(ResponseLogRecord(log.name, level, entry))


def _level(entry: Entry) -> int:
    """The log level of a response without content.

    Resolved tags and fallbacks to the registry (the source `aside`) are logged by default. A HEAD for a digest and the
    registry's own challenge are part of every pull, and are logged only for debugging.
    """
    return logging.INFO if entry.resolved or entry.source == "aside" else logging.DEBUG
