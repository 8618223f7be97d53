"""Writes requests and parses responses, without I/O. The parser is llhttp, through httptools.

The parser tolerates the common faults that Go's client tolerates, because a registry that works with containerd must
work through the agent.

Source: RFC 9112 sections 6.3 (message body length) and 9.3 (persistence); Go's net/http, `fixLength`.
"""

import re
from copy import copy
from typing import TYPE_CHECKING, Final

import httptools

from mirror.core.content.http_response import Headers

if TYPE_CHECKING:
    from collections.abc import Iterable

_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_HEAD_END: Final = re.compile(rb"\n\r?\n")
_LENGTH: Final = re.compile(rb"\ncontent-length:([^\n]*)", re.IGNORECASE)
_CHUNKED: Final = re.compile(rb"\ntransfer-encoding:[ \t]*chunked[ \t]*\r?\n", re.IGNORECASE)


def write_request(method: str, target: str, headers: Iterable[tuple[str, str]]) -> bytes:
    """Serialize a request without a body. Raises ValueError for a header that would be read as several."""
    lines = [f"{method} {target} HTTP/1.1"]
    for name, value in headers:
        if not _NAME.fullmatch(name) or _CONTROL.search(value):
            raise ValueError(f"the header {name[:40]!r} has characters that are not allowed")
        lines.append(f"{name}: {value}")
    return "\r\n".join([*lines, "", ""]).encode()


class InvalidResponseError(OSError):
    """The server sent bytes that are not a valid response."""


class ResponseParser:
    """Parses one response. `status` is 0 until the head is complete.

    `head_bytes_max` limits the size of the head, and of any other run of bytes that are not part of the body, such as
    trailers. `has_body` is false for a response to HEAD or CONNECT.

    llhttp parses heads and chunked bodies, and reports what it finds by calling the `on_` methods. Other bodies bypass
    llhttp and are only counted, which saves a copy and lets them be spliced.
    """

    def __init__(self, head_bytes_max: int, *, has_body: bool) -> None:
        self.status = 0
        self.headers = Headers()
        self.length: int | None = None
        """The length of the body, or None if the head does not show it."""
        self.is_complete = False
        self.keeps_connection = False
        """Whether the connection can be used again after the exact end of this response."""
        self._head_bytes_max = head_bytes_max
        self._has_body = has_body
        self._head = bytearray()
        self._chunks: list[bytes] = []
        self._body_bytes = 0
        self._overhead = 0  # the length of the current run of non-body bytes, which `head_bytes_max` limits
        self._is_chunked = False
        self._is_ambiguous = False  # whether the head has both a Content-Length and chunked encoding
        self._failure: OSError | None = None
        self._llhttp = httptools.HttpResponseParser(self)
        # Real servers violate the grammar in these ways, and none of the violations makes the end of a body uncertain.
        self._llhttp.set_dangerous_leniencies(
            lenient_headers=True, lenient_optional_cr_before_lf=True, lenient_spaces_after_chunk_size=True
        )

    def parse(self, data: bytes) -> bytes:
        """Parse the next bytes from the connection, and return the body bytes among them. Pass b"" when the connection
        has ended.

        This method records a failure instead of raising it, so that the valid bytes before it are not lost. `check`
        raises it.
        """
        if not data:
            self._parse_end()
        self._overhead += len(data)
        try:
            while data and not self.status:
                data = self._parse_head(data)
            if self._is_chunked and data:
                self._llhttp.feed_data(data)
            elif data:
                left = len(data) if self.length is None else self.length - self._body_bytes
                self.on_body(data[:left])
                if len(data) > left:
                    self._fail("its answer is longer than its head says")
        except (httptools.HttpParserError, httptools.HttpParserUpgrade, ValueError) as error:
            self._fail(f"its answer is not HTTP/1.1: {error}")
        if self._overhead > self._head_bytes_max:
            self._fail(f"its answer has more than {self._head_bytes_max} bytes of headers")
        chunks = self._chunks
        self._chunks = []
        return b"".join(chunks)

    def advance(self, size: int) -> None:
        """Count `size` bytes of the body. A caller that splices bytes instead of passing them to `parse` reports them
        here.
        """
        self._body_bytes += size
        self.is_complete = self._body_bytes == self.length

    def check(self) -> None:
        """Raise `InvalidResponseError` if the bytes so far are invalid, or `ConnectionError` if they ended early."""
        if self._failure is not None:
            # Raise a copy: the stored error would get a traceback, and keep the whole request alive in a reference
            # cycle.
            raise copy(self._failure)

    def release(self) -> None:
        """Parse nothing more. This breaks the reference cycle with llhttp, so that the memory is freed at once."""
        del self._llhttp

    def _fail(self, message: str) -> None:
        self._failure = InvalidResponseError(message)
        self.keeps_connection = False

    def _parse_end(self) -> None:
        self.keeps_connection = False
        if not (self.status or self._overhead):
            self._failure = ConnectionError("the connection was closed without an answer")
        elif not self.status or self._is_chunked or self.length is not None:
            self._failure = ConnectionError("the connection ended within the answer")
        else:
            self.is_complete = True

    def _parse_head(self, data: bytes) -> bytes:
        """Collect a head and parse it when it is complete. Returns the bytes that follow it."""
        # The blank line that ends the head may begin in the last two bytes that were already searched.
        searched = max(len(self._head) - 2, 0)
        self._head += data if self._head else data.lstrip(b"\r\n")
        if not b"HTTP/".startswith(self._head[:5]):
            raise ValueError("it does not begin with a status line")
        if (end := _HEAD_END.search(self._head, searched)) is None:
            return b""
        head = bytes(self._head[: end.end()])
        rest = bytes(self._head[end.end() :])
        self._head.clear()
        self._llhttp.feed_data(self._without_redundant_lengths(head))
        return rest

    def _without_redundant_lengths(self, head: bytes) -> bytes:
        """Drop a Content-Length that repeats another or accompanies chunked encoding: llhttp refuses both."""
        lengths = _LENGTH.findall(head)
        if lengths and _CHUNKED.search(head):
            self._is_ambiguous = True  # a proxy on the way may have counted differently
            return _LENGTH.sub(b"", head)
        if len(lengths) > 1 and len({length.strip() for length in lengths}) == 1:
            return _LENGTH.sub(b"", head, count=len(lengths) - 1)
        return head

    def on_message_begin(self) -> None:
        """Handle the start of a response. If a second response follows the first, the connection is not reused.

        For the first response, `on_headers_complete` sets `keeps_connection` afterwards. For a second one it does not.
        """
        self.keeps_connection = False

    def on_header(self, name: bytes, value: bytes) -> None:
        """Record a header. Trailers are ignored."""
        if not self.status:
            self.headers.add(name.decode("latin-1"), value.decode(errors="surrogateescape").strip(" \t"))

    def on_headers_complete(self) -> None:
        """Determine the status and the length of the body. Interim responses (1xx) are skipped."""
        status = self._llhttp.get_status_code()
        if self.status:
            return
        if status < 200:
            self.headers = Headers()
            return
        self.keeps_connection = self._llhttp.should_keep_alive() and not self._is_ambiguous
        if not self._has_body or status in {204, 304}:
            self.length = 0
        elif codings := self.headers.getall("Transfer-Encoding", ()):
            self._is_chunked = codings[-1].rpartition(",")[2].strip().lower() == "chunked"
        elif "Content-Length" in self.headers:
            self.length = int(self.headers["Content-Length"])  # llhttp has checked it
        self.status = status
        self._overhead = 0
        self.is_complete = self.length == 0

    def on_body(self, chunk: bytes) -> None:
        """Collect a chunk of the body. The body of a second response is dropped."""
        if not self.is_complete:
            self._chunks.append(chunk)
            self.advance(len(chunk))
            self._overhead = 0

    def on_message_complete(self) -> None:
        """Record that the whole response has arrived."""
        self.is_complete = bool(self.status)
