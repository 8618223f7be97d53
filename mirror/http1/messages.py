"""Writes requests and parses responses, without I/O. The parser is llhttp, through httptools.

It accepts what Go's client accepts, because a registry that works with containerd must work through the agent.

Source: RFC 9112 sections 6.3 (message body length) and 9.3 (persistence); Go's net/http, `fixLength`.
"""

from __future__ import annotations

import re
from collections import deque
from typing import TYPE_CHECKING, Final

import httptools

from mirror.content.http_response import Headers

if TYPE_CHECKING:
    from collections.abc import Iterable

_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_HEAD_END: Final = re.compile(rb"\n\r?\n")
_LENGTH: Final = re.compile(rb"\ncontent-length:([^\n]*)", re.IGNORECASE)
_CHUNKED: Final = re.compile(rb"\ntransfer-encoding:[ \t]*chunked[ \t]*\r?\n", re.IGNORECASE)


def write_request(method: str, target: str, headers: Iterable[tuple[str, str]]) -> bytes:
    """A request without a body. Raises ValueError for a header that would be read as several."""
    lines = [f"{method} {target} HTTP/1.1"]
    for name, value in headers:
        if not _NAME.fullmatch(name) or _CONTROL.search(value):
            raise ValueError(f"the header {name[:40]!r} has characters that are not allowed")
        lines.append(f"{name}: {value}")
    return "\r\n".join([*lines, "", ""]).encode()


class ResponseParser:
    """Parses one response. `status` is 0 until the head is complete; `chunks` collects the body.

    `head_bytes_max` limits each run of bytes that are not body. A response to HEAD has no body (`has_body`).
    """

    def __init__(self, head_bytes_max: int, *, has_body: bool) -> None:
        self.status = 0
        self.headers = Headers()
        self.chunks: deque[bytes] = deque()
        self.buffered = 0
        """The number of bytes in `chunks`."""
        self.is_complete = False
        self.keeps_connection = False
        """Whether the connection can be used again after the exact end of this response."""
        self.ends_with_connection = False
        self._head_bytes_max = head_bytes_max
        self._has_body = has_body
        self._head = bytearray()
        self._overhead = 0
        self._is_ambiguous = False
        self._llhttp = httptools.HttpResponseParser(self)
        # Servers really send these, and none of them makes the end of a body uncertain.
        self._llhttp.set_dangerous_leniencies(
            lenient_headers=True, lenient_optional_cr_before_lf=True, lenient_spaces_after_chunk_size=True
        )

    def parse(self, data: bytes) -> None:
        """Parse the next bytes of the connection. Raises `OSError` if they are not a valid response."""
        self._overhead += len(data)
        try:
            while data and not self.status:
                data = self._parse_head(data)
            if data:
                self._llhttp.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            raise OSError(f"its answer is not HTTP/1.1: {error}") from None
        if self._overhead > self._head_bytes_max:
            raise OSError(f"its answer has more than {self._head_bytes_max} bytes of headers")

    def release(self) -> None:
        """Parse nothing more. This breaks the reference cycle with llhttp, so that the memory is freed at once."""
        del self._llhttp

    def _parse_head(self, data: bytes) -> bytes:
        """Collect a head and parse it when it is complete. Returns the bytes that follow it."""
        searched = max(len(self._head) - 2, 0)
        self._head += data if self._head else data.lstrip(b"\r\n")
        if not b"HTTP/".startswith(self._head[:5]):
            raise OSError("its answer is not HTTP/1.1: it does not begin with a status line")
        if (end := _HEAD_END.search(self._head, searched)) is None:
            return b""
        head, rest = bytes(self._head[: end.end()]), bytes(self._head[end.end() :])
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
        """Called by llhttp, as are the next four. A second response to one request ends the connection."""
        self.keeps_connection = False

    def on_header(self, name: bytes, value: bytes) -> None:
        """Trailers are ignored."""
        if not self.status:
            self.headers.add(name.decode("latin-1"), value.decode(errors="surrogateescape").strip(" \t"))

    def on_headers_complete(self) -> None:
        """Interim responses (1xx) are skipped."""
        status = self._llhttp.get_status_code()
        if self.status:
            return
        if status < 200:
            self.headers = Headers()
            return
        self.status, self._overhead = status, 0
        self.keeps_connection = self._llhttp.should_keep_alive() and not self._is_ambiguous
        self.is_complete = not self._has_body
        if codings := self.headers.getall("Transfer-Encoding", ()):
            self.ends_with_connection = codings[-1].rpartition(",")[2].strip().lower() != "chunked"
        else:
            self.ends_with_connection = "Content-Length" not in self.headers

    def on_body(self, chunk: bytes) -> None:
        """Some servers send a body after a HEAD."""
        if self.is_complete:
            self.keeps_connection = False
        elif self.status:
            self.chunks.append(chunk)
            self.buffered += len(chunk)
            self._overhead = 0

    def on_message_complete(self) -> None:
        """The whole response has arrived."""
        self.is_complete = bool(self.status)
