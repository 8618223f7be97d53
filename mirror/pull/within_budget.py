"""Starts a client's download of a blob only when the agent has memory for it (`mirror.core.budget`).

A blob that this node has, or is already downloading, never waits. For any other request the first row applies:

| when | the request |
|---|---|
| it gets its share within `TURN_S` | is served |
| the client can get the blob from the registry | gets a 503, so that the client falls back |
| otherwise, as in an outage | gets its headers, and its body waits for the share |

The headers go first because containerd waits only 30 s for them, but minutes for the body.

A waiting request has no lease and no transfer yet. So no other node waits for it, and nodes cannot deadlock.

A response holds its share while its chunks are in memory. Once they come from a transfer's file, only the transfer has
one, so a client that stalls there holds none. A stalled relay gives its share back when the listener disconnects it.
"""

import asyncio
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

from mirror.core.budget import DOWNLOAD_BYTES
from mirror.core.content.chunks import SOCKET_READ_BYTES, SocketChunk
from mirror.core.content.resuming import REOPEN_S_MAX
from mirror.core.content.source import Content
from mirror.core.errors import SourceError, UnavailableError
from mirror.core.oci import Kind

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable

    from mirror.core.budget import Budget, Share
    from mirror.core.content.chunks import Chunk
    from mirror.core.content.source import Body, Request
    from mirror.core.oci import Descriptor, Digest
    from mirror.p2p.transfers.single_flight import Transfers

    type Open = Callable[[], Awaitable[Content]]
    type Describe = Callable[[], Awaitable[Descriptor]]

TURN_S: Final = 1.0
"""How long a request waits before it may fall back. That is enough for a burst of small blobs to pass."""
WAIT_S_MAX: Final = 300.0
"""How long a body waits for its share. containerd cancels a pull that makes no progress for that long."""
NO_MEMORY: Final = "this agent has no memory for another download"


class WithinBudget:
    """Lets downloads start in turn.

    - `is_stored` returns whether this node has a blob, and `is_held` whether any node has it.
    - `has_fallback` returns whether the client could get the blob from the registry.
    """

    def __init__(
        self,
        budget: Budget,
        transfers: Transfers,
        *,
        is_stored: Callable[[Digest], bool],
        is_held: Callable[[Digest], bool],
        has_fallback: Callable[[Request], Awaitable[bool]],
    ) -> None:
        self._budget = budget
        self._transfers = transfers
        self._is_stored = is_stored
        self._is_held = is_held
        self._has_fallback = has_fallback

    async def open(self, request: Request, open_: Open, describe: Describe) -> Content:
        """Call `open_`, by the module's table. `describe` supplies the headers of a response that has to wait."""
        if request.kind is not Kind.BLOB or self._is_stored(request.digest):
            return await open_()
        if self._transfers.descriptor(request) is None:
            share = self._budget.request_download(from_peer=self._is_held(request.digest))
        else:
            share = self._budget.take(0)
        try:
            content = await self._wait(request, share, open_, describe) or await open_()
        except BaseException:
            share.release()
            raise
        content.body = _CountedBody(content.body, share)
        return content

    async def _wait(self, request: Request, share: Share, open_: Open, describe: Describe) -> Content | None:
        """Return None once the share is granted, or else content whose body goes on waiting."""
        if await share.wait(TURN_S):
            return None
        has_fallback = await self._has_fallback(request)
        if share.is_granted:
            return None
        if has_fallback:
            raise UnavailableError(NO_MEMORY)
        with suppress(UnavailableError):  # a node may be downloading a blob that no source can describe
            if content := await self._open_later(request, share, open_, describe):
                return content
        if not await share.wait(WAIT_S_MAX):
            raise UnavailableError(NO_MEMORY)
        return None

    async def _open_later(self, request: Request, share: Share, open_: Open, describe: Describe) -> Content | None:
        """Return content that opens its source later, or None unless the response is known to have a body."""
        descriptor = await describe()
        size = descriptor.size or 0
        positions = request.range.resolve(size) if request.range else range(size)
        if not positions:
            return None

        async def open_in_turn() -> Body:
            opened = await open_()
            if opened.positions != positions:
                await opened.body.aclose()
                raise UnavailableError(f"a source sent {opened.positions} instead of {positions}")
            # The metrics count the bytes by these fields.
            content.origin = opened.origin
            content.source = opened.source
            content.holder = opened.holder
            content.zone = opened.zone
            return opened.body

        origin = "peer" if self._is_held(request.digest) else "upstream"
        content = Content(descriptor, positions, _WaitingBody(share, open_in_turn), origin)
        return content


class _CountedBody:
    """Keeps a share at the size that sending the current chunk of `body` takes."""

    def __init__(self, body: Body, share: Share) -> None:
        self._body = body
        self._share = share

    async def chunks(self) -> AsyncGenerator[Chunk]:
        """Yield the chunks unchanged."""
        async with aclosing(self._body.chunks()) as chunks:
            async for chunk in chunks:
                if chunk:  # an empty one only sends the headers
                    self._share.resize(_bytes_to_send(chunk))
                yield chunk

    async def aclose(self) -> None:
        """Release the share and the source."""
        self._share.release()
        await self._body.aclose()


def _bytes_to_send(chunk: Chunk) -> int:
    """The memory for a chunk and its encrypted copy. The listener has its own share for the parts of a file."""
    if isinstance(chunk, bytes):
        return max(DOWNLOAD_BYTES, 2 * len(chunk))
    return 2 * SOCKET_READ_BYTES if isinstance(chunk, SocketChunk) else 0


class _WaitingBody:
    """A body that calls `open_` once `share` is granted."""

    def __init__(self, share: Share, open_: Callable[[], Awaitable[Body]]) -> None:
        self._share = share
        self._open = open_
        self._body: Body | None = None

    async def chunks(self) -> AsyncGenerator[Chunk]:
        """Yield an empty chunk, which sends the headers, and later the bytes."""
        yield b""
        if not await self._share.wait(WAIT_S_MAX):
            raise UnavailableError(NO_MEMORY)
        try:
            async with asyncio.timeout(REOPEN_S_MAX):
                self._body = await self._open()
        except (SourceError, OSError) as error:  # a timeout is an OSError too
            raise UnavailableError(f"it waited for memory, and then got no source: {error!r}") from error
        if not self._share.is_granted:
            await self._body.aclose()
            raise UnavailableError("the agent closed the response")
        async with aclosing(self._body.chunks()) as chunks:
            async for chunk in chunks:
                yield chunk

    async def aclose(self) -> None:
        """Release the source, if it was opened."""
        if self._body is not None:
            await self._body.aclose()
