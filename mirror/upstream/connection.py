"""One HTTP/1.1 connection to a server: a request goes out, and its answer is read by llhttp (through httptools).

A connection is used again only after the exact end of an answer. Whatever a server gets wrong is an `OSError`.

Source: RFC 9112 sections 6.3 (message body length) and 9.3 (persistence).
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from copy import copy
from typing import TYPE_CHECKING, Final, cast

import httptools

from mirror.content.http_response import Headers
from mirror.content.socket_to_file import wake_for

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

HEAD_BYTES_MAX: Final = 512 * 1024
"""All that is not body, in a row: some links to storage, and policies for browsers, are longer than is usual."""
BUFFERED_BYTES_MAX: Final = 512 * 1024
"""While so much of a body waits for its reader, nothing more is taken from the connection."""

_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")


def write_request(method: str, target: str, headers: Iterable[tuple[str, str]]) -> bytes:
    """A request without a body. Raises ValueError for a header that would not stay one."""
    lines = [f"{method} {target} HTTP/1.1"]
    for name, value in headers:
        if not _NAME.fullmatch(name) or _CONTROL.search(value):
            raise ValueError(f"the header {name[:40]!r} has characters that are not allowed")
        lines.append(f"{name}: {value}")
    return "\r\n".join([*lines, "", ""]).encode()


class NoAnswerError(ConnectionError):
    """The connection ended before the first byte of an answer. The request may be sent again on another one."""


class Connection(asyncio.Protocol):
    """`free` is called when it can take another request, `lost` when it is closed."""

    def __init__(self, free: Callable[[Connection], None], lost: Callable[[Connection], None]) -> None:
        self._free = free
        self._lost = lost
        self._response: Response | None = None
        self._wakes_for = 1
        self._is_paused = False
        self.is_open = True
        self.transport: asyncio.Transport

    def send(self, request: bytes, silence_s: float, *, has_body: bool = True) -> Response:
        """Send a request; its answer is yet to come, and may be silent for so long. A HEAD's has no body."""
        assert self._response is None, "one request at a time"
        response = self._response = Response(self, silence_s, has_body=has_body)
        if self.is_open and not self.transport.is_closing():
            self.transport.write(request)
        else:
            self._break_off(None)
        return response

    def take_transport(self) -> asyncio.Transport:
        """Leave it to the caller to close the transport: behind the answer that is under way it is a tunnel."""
        self.is_open = False
        return self.transport

    def wake_for(self, size: int) -> None:
        """Take nothing from the connection before so many bytes have come, or its end."""
        if size != self._wakes_for and not self.transport.is_closing():  # else its number may be another's
            self._wakes_for = size
            wake_for(self.transport.get_extra_info("socket"), size)

    def pause(self, *, on: bool) -> None:
        """Take nothing from the connection, or go on."""
        if on != self._is_paused and not self.transport.is_closing():
            self._is_paused = on
            (self.transport.pause_reading if on else self.transport.resume_reading)()

    def close(self) -> None:
        """Close it at once; an answer that is under way breaks off."""
        if self.is_open:
            self.is_open = False
            self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Called by the event loop, as are the next two."""
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Read on. What comes unasked ends the connection: it would be taken for the next answer."""
        response = self._response
        if response is None:
            self.close()
            return
        response.feed(data)
        if response.is_over:
            self._response = None
            if response.keeps_connection and self.is_open:
                self.wake_for(1)
                self.pause(on=False)
                self._free(self)
            else:
                self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """That is the end of a body without a length, and too early for any other."""
        self.is_open = False
        self._break_off(exc)
        self._lost(self)

    def _break_off(self, error: Exception | None) -> None:
        response, self._response = self._response, None
        if response is not None:
            response.feed_end(error)


class Response:
    """An answer as it comes (a `mirror.content.streamed_body.Incoming`); `status` is 0 until its head is there."""

    def __init__(self, connection: Connection, silence_s: float, *, has_body: bool) -> None:
        self.status = 0
        self.headers = Headers()
        self.keeps_connection = False
        self._connection: Connection | None = connection
        self._silence_s = silence_s
        self._has_body = has_body
        self._chunks: deque[bytes] = deque()
        self._buffered = 0
        self._unparsed = 0
        self._has_begun = False
        self._is_complete = False
        self._ends_with_connection = False
        self._failure: OSError | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._parser = httptools.HttpResponseParser(self)
        # What servers really send, and runtimes read. None of it can make the end of a body uncertain.
        self._parser.set_dangerous_leniencies(
            lenient_headers=True, lenient_optional_cr_before_lf=True, lenient_spaces_after_chunk_size=True
        )

    async def begin(self) -> None:
        """Wait for the head. Raises `OSError`."""
        deadline = asyncio.get_running_loop().time() + self._silence_s
        while not self.status:
            await self._wait(deadline - asyncio.get_running_loop().time())

    def at_hand(self) -> bytes:
        """The next bytes of the body that have been taken from the connection; none if there are none."""
        if not self._chunks:
            return b""
        chunk = self._chunks.popleft()
        self._buffered -= len(chunk)
        if not self._chunks and self._connection is not None:
            self._connection.pause(on=False)
        return chunk

    async def read(self, silence_s: float | None = None) -> bytes:
        """The next bytes of the body; none at its end. Raises `OSError` behind the last byte that came."""
        while not (self._chunks or self._is_complete):
            await self._wait(self._silence_s if silence_s is None else silence_s)
        return self.at_hand()

    def wake_for(self, size: int) -> None:
        """As the connection does, while it is this answer's."""
        if self._connection is not None:
            self._connection.wake_for(size)

    def close(self) -> None:
        """Want nothing more of it. That closes its connection, unless all of it has come."""
        if self._connection is not None:
            self._connection.close()
            self._end(ConnectionAbortedError("the answer was given up"))

    @property
    def is_over(self) -> bool:
        """Whether nothing more will come."""
        return self._connection is None

    def feed(self, data: bytes) -> None:
        """Bytes came on the connection."""
        if self._connection is None:
            return
        self._has_begun = True
        self._unparsed += len(data)
        failure = None
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            failure = OSError(f"its answer is not HTTP/1.1: {error}")
        if self._unparsed > HEAD_BYTES_MAX:
            failure = OSError(f"its answer has more than {HEAD_BYTES_MAX} bytes of headers")
        if failure is not None or self._is_complete:
            self.keeps_connection &= failure is None and self._is_complete
            self._end(failure)
        elif self.status:
            if self._buffered > BUFFERED_BYTES_MAX:
                self._connection.pause(on=True)
            self._wake()

    def feed_end(self, error: Exception | None) -> None:
        """The connection has ended, by this error if there was one."""
        if self._connection is None:
            return
        self._is_complete = self._ends_with_connection and error is None
        if not self._has_begun and (error is None or isinstance(error, ConnectionError)):
            error = NoAnswerError("the connection was closed without an answer")
        self._end(error if isinstance(error, OSError) else ConnectionError("the connection ended within the answer"))

    def on_message_begin(self) -> None:
        """Called by the parser, as are the next four. A second answer to one request ends the connection."""
        self.keeps_connection = False

    def on_header(self, name: bytes, value: bytes) -> None:
        """Trailers are not looked at."""
        if not self.status:
            self.headers.add(name.decode("latin-1"), value.decode(errors="surrogateescape").strip(" \t"))

    def on_headers_complete(self) -> None:
        """An answer that only says that another will follow (1xx) is passed over."""
        status = self._parser.get_status_code()
        if self.status:
            return
        if status < 200:
            self.headers = Headers()
            return
        self.status, self._unparsed = status, 0
        self.keeps_connection = self._parser.should_keep_alive()
        self._is_complete = not self._has_body
        if codings := self.headers.getall("Transfer-Encoding", ()):
            self._ends_with_connection = codings[-1].rpartition(",")[2].strip().lower() != "chunked"
        else:
            self._ends_with_connection = "Content-Length" not in self.headers

    def on_body(self, chunk: bytes) -> None:
        """Some servers send a body after a HEAD."""
        if self._is_complete:
            self.keeps_connection = False
        elif self.status:
            self._chunks.append(chunk)
            self._buffered += len(chunk)
            self._unparsed = 0

    def on_message_complete(self) -> None:
        """All has come."""
        self._is_complete = bool(self.status)

    def _end(self, failure: OSError | None) -> None:
        self._connection, self._failure = None, failure
        del self._parser  # a reference cycle
        self._wake()

    async def _wait(self, seconds: float) -> None:
        if self._failure is not None:
            raise copy(self._failure)  # with its traceback it would keep the whole request in a reference cycle
        loop = asyncio.get_running_loop()
        waiter = self._waiter = loop.create_future()
        timer = loop.call_later(seconds, _time_out, waiter)
        try:
            await waiter
        finally:
            timer.cancel()
            self._waiter = None

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


def _time_out(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_exception(TimeoutError())
