"""Answers for cached objects that were built without the app. The server now sends every request through the app."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import aclosing
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final, Protocol

from mirror.compat.retired.cached_files import read_cached
from mirror.compat.retired.limits import COPIED_BYTES_MAX
from mirror.core.content.source import FileBody, MemoryBody, read_chunks
from mirror.core.content.trace import ResponseRecord
from mirror.core.errors import RequestError, UnavailableError
from mirror.core.oci import ByteRange, Digest
from mirror.p2p.peers.headers import READER_HEADER, read_member
from mirror.pull.oci_api.middleware import _header, names_loopback
from mirror.pull.oci_api.request import read_headers, read_path, read_request
from mirror.pull.oci_api.response import ContentResponse

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from starlette.types import Scope

    from mirror.core.content.source import Content, Request, Source
    from mirror.core.content.trace import Observer

Headers = list[tuple[bytes, bytes]]

READ: Final = "skvaller.read"
_CONDITIONS: Final = frozenset({"if-none-match", "if-range"})
_READER: Final = READER_HEADER.lower()


def is_for_this_machine(scope: Scope, _url: bytes = b"") -> bool:
    """Whether `LoopbackMiddleware` accepts a request."""
    client = scope.get("client")
    return client is not None and ip_address(client[0]).is_loopback and names_loopback(_header(scope, b"host"))


class ReadyAnswer(Protocol):
    """An answer that needs no app. Its bytes are `data`, or those of a `file` at `positions`."""

    status: int
    headers: list[tuple[bytes, bytes]]
    data: bytes | None
    positions: range

    @property
    def file(self) -> int:
        """The descriptor of the file."""
        ...

    def begin(self, progress: Callable[[], int]) -> None:
        """The head is about to go out; `progress` tells how many bytes of the body did."""
        ...

    def rest(self, sent: int) -> AsyncGenerator[bytes, None]:
        """What is missing of a file that broke off after so many bytes. May raise anything."""
        ...

    def end(self, source_s: float, *, complete: bool) -> None:
        """All was sent, or not; the file was waited for so long."""
        ...


FindAnswer = Callable[[bytes, "Scope"], ReadyAnswer | None]
"""The answer to a GET of this URL, with what is known of its scope so far; None: the app gives it."""


class AtHand:
    """What a port asks first: `find` is `PromptSource.at_hand`, `source` gives what is missing of a file.

    `admits` tells whether the port's middleware lets in a request, given what is known of its scope and its URL. What
    `tells` returns goes into the answer's head as well.
    """

    def __init__(
        self,
        find: Callable[[Request], Content | None],
        source: Source,
        observer: Observer,
        admits: Callable[[Scope, bytes], bool] = is_for_this_machine,
        tells: Callable[[], Headers] = list,
    ) -> None:
        self._find = find
        self._source = source
        self._observer = observer
        self._admits = admits
        self._tells = tells

    def answer(self, url: bytes, scope: Scope) -> Answer | None:
        """The answer to a GET, begun; None when it is to be given in the ordinary way.

        The scope has the headers and the client so far. What was read of it is put there.
        """
        path, _, query = url.partition(b"?")
        scope["method"] = "GET"
        asked = read_path(path.decode("latin-1")) if b"%" not in path else None
        if asked is None or not query.startswith(b"ns=") or not self._admits(scope, url):
            return None
        headers = read_headers(scope)
        if not _CONDITIONS.isdisjoint(headers):
            return None
        began_at = time.monotonic()
        try:
            request = read_request(asked, query, headers, "", self._observer.noted)
        except RequestError:
            return None
        scope[READ] = request
        content = self._find(request) if isinstance(request.reference, Digest) else None
        if content is None:
            return None
        record = ResponseRecord(began_at, reader=read_member(headers.get(_READER)), request=request)
        response = ContentResponse(record, content, request.range, self._observer)
        response.raw_headers += self._tells()
        return Answer.of(response, content, request, self._source)


class Answer:
    """An answer that is ready: its bytes are `data`, or those of a `file` at `positions`."""

    def __init__(
        self, response: ContentResponse, content: Content, request: Request, source: Source, data: bytes | None
    ) -> None:
        assert content.positions is not None
        self.status = response.status_code
        self.headers = response.raw_headers
        self.data = data
        self.positions = content.positions
        self.begin = response.begin
        self._response = response
        self._content = content
        self._request = request
        self._source = source

    @classmethod
    def of(cls, response: ContentResponse, content: Content, request: Request, source: Source) -> Answer | None:
        """The answer that gives a content of the store; None when that would wait for the disk, or gives nothing."""
        body, positions = content.body, content.positions
        if isinstance(body, MemoryBody):
            return cls(response, content, request, source, body.data) if positions else None
        assert isinstance(body, FileBody)
        data = None
        if positions and len(positions) <= COPIED_BYTES_MAX:
            data = read_cached(body.descriptor, positions.start, len(positions))
        if not positions or (data is None and len(positions) <= COPIED_BYTES_MAX):
            body.close()
            return None
        return cls(response, content, request, source, data)

    @property
    def file(self) -> int:
        """The descriptor of the file."""
        assert isinstance(self._content.body, FileBody)
        return self._content.body.descriptor

    async def rest(self, sent: int) -> AsyncGenerator[bytes, None]:
        """What is missing of a file that broke off, from wherever it can be had. Raises `SourceError`."""
        if isinstance(self._content.body, FileBody):
            self._content.body.broke_off()
        start, stop = self.positions.start + sent, self.positions.stop
        to_end = stop == self._content.descriptor.size
        content = await self._source.open(self._request.in_part(ByteRange(start, None if to_end else stop - 1)))
        try:
            if content.positions != range(start, stop):
                raise UnavailableError(f"{content.positions} came instead of bytes from {start} on")
            async with aclosing(read_chunks(content.body)) as chunks:
                async for chunk in chunks:
                    yield chunk
        finally:
            await content.body.aclose()

    def end(self, source_s: float, *, complete: bool) -> None:
        """All was sent, or the client or all sources broke off."""
        if isinstance(self._content.body, FileBody):
            self._content.body.close()
        self._response.end(source_s, complete=complete)
