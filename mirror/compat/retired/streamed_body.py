"""Reads an object from the response of any HTTP client. The agent uses `mirror.core.http_client.response` instead."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final, Protocol

from mirror.core.content.http_response import Head, read_head, reason
from mirror.core.content.socket_to_file import gathering, worth_waking
from mirror.core.content.source import Content
from mirror.core.content.verification import IN_MEMORY_BYTES_MAX
from mirror.core.errors import NoBodyError, UnavailableError
from mirror.core.oci import Kind

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from mirror.core.content.chunks import Chunk
    from mirror.core.content.source import Request

SILENCE_S: Final = 330.0
"""How long a server may pause within a body. This is longer than the five minutes that containerd waits by default
(`image_pull_progress_timeout`). `mirror.core.content.resuming` looks for another source much sooner."""

GATHER_BYTES: Final = 512 * 1024
"""The largest number of bytes that must have arrived before the reader is woken.

The threshold is lower at both ends of a body, and is dropped after `mirror.core.content.socket_to_file.GATHER_S`. With
a higher one, unread bytes would fill the TCP window and slow down a distant registry.
"""
RECORD_BYTES: Final = 20 * 1024
"""How many received bytes may be unreadable because they belong to an incomplete TLS record."""


class Incoming(Head, Protocol):
    """A response whose headers have arrived, from any HTTP client."""

    def at_hand(self) -> bytes:
        """Return body bytes that are already buffered, if any. May raise `OSError`."""
        ...

    async def read(self, silence_s: float | None = None) -> bytes:
        """Return the next bytes, or b"" at the end. Raises `OSError`.

        The timeout is `silence_s`, or the HTTP client's default if that is None.
        """
        ...

    def wake_for(self, size: int) -> None:
        """Delay the next read until `size` bytes have arrived (see `mirror.core.content.socket_to_file.wake_for`)."""
        ...

    def close(self) -> None:
        """Abandon the response. Its connection is reused if the whole body has arrived."""
        ...


class StreamedBody:
    """Yields a part of an HTTP response's body. `start` must be called first, and reads the first chunk.

    - `skip` is the number of bytes to discard at the beginning.
    - `length` is the number of bytes to yield after those. None means all the rest.
    - `silence_s` is how long the server may pause. None means as long as the HTTP client waits for a response.
    """

    def __init__(self, response: Incoming, skip: int, length: int | None, silence_s: float | None = SILENCE_S) -> None:
        self._response = response
        self._silence_s = silence_s
        self._skip = skip
        self._length = length
        self._first = b""

    async def start(self) -> None:
        """Wait for the first bytes, with the HTTP client's default timeout. Raises `NoBodyError`."""
        if self._length != 0:
            try:
                self._first = await self._response.read(None)
            except OSError as error:
                raise NoBodyError(f"reading the body: {reason(error)}") from error

    async def pieces(self) -> AsyncGenerator[Chunk, None]:
        """Yield the requested bytes. Raises `UnavailableError` if the server breaks off."""
        left = self._length
        chunk = self._first
        self._first = b""
        while chunk:
            skipped = min(self._skip, len(chunk))
            self._skip -= skipped
            part = chunk[skipped:] if left is None else chunk[skipped : skipped + left]
            # While bytes are skipped, `part` is empty. It is yielded anyway, so that `mirror.core.content.resuming`
            # sees that the server is still sending.
            yield part
            if left is not None:
                left -= len(part)
                if left == 0:
                    return
            chunk = self._buffered() or await self._gathered(left)
        if left:
            raise UnavailableError(f"the body ended {left} bytes early")

    def _buffered(self) -> bytes:
        """Return bytes that are already buffered."""
        try:
            return self._response.at_hand()
        except OSError as error:
            raise UnavailableError(f"reading the body: {reason(error)}") from error

    async def _gathered(self, left: int | None) -> bytes:
        """Read the next chunk, after letting bytes accumulate. `left` is the number of bytes that remain.

        Waking the reader for a few bytes takes more CPU time than processing them.
        """
        if left is None or self._length is None:  # batching would delay noticing the end
            return await self._read(self._silence_s)
        size = min(GATHER_BYTES, worth_waking(self._length - left, left - RECORD_BYTES))
        if size <= 0:
            return await self._read(self._silence_s)
        with gathering(self._response.wake_for, size):
            return await self._read(self._silence_s)

    async def _read(self, silence_s: float | None) -> bytes:
        try:
            return await self._response.read(silence_s)
        except OSError as error:
            raise UnavailableError(f"reading the body: {reason(error)}") from error

    async def aclose(self) -> None:
        """Give the connection back if all of the body has come, else close it."""
        self._response.close()


async def open_streamed(request: Request, response: Incoming, origin: str, silence_s: float = SILENCE_S) -> Content:
    """Turn the response to a GET by digest into a `Content`, and wait for its first bytes.

    The response's status must be in `mirror.core.content.http_response.OPENED`. An unusable response is closed, and
    raises `UnavailableError`. `origin` names the source of the content.
    """
    try:
        descriptor, positions, skip = read_head(request, response)
        # The runtime gets no status line before a small object is complete. Its timeout for a response therefore
        # applies, and the longer `silence_s` would be of no use.
        is_small = request.kind is Kind.MANIFEST or (descriptor.size or inf) <= IN_MEMORY_BYTES_MAX
        length = None if positions is None else len(positions)
        body = StreamedBody(response, skip, length, None if is_small else silence_s)
        await body.start()
    except BaseException:
        response.close()
        raise
    return Content(descriptor, positions, body, origin)


async def read_whole(response: Incoming, bytes_max: int) -> bytes:
    """Read the whole body of a response that is not a blob or manifest.

    Raises `OSError`, or `ValueError` if the body is larger than `bytes_max`.
    """
    data = bytearray()
    while chunk := await response.read():
        data += chunk
        if len(data) > bytes_max:
            raise ValueError(f"an answer of more than {bytes_max} bytes")
    return bytes(data)
