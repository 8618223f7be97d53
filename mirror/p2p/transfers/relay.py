"""A blob that is relayed from a holder to its only reader, and becomes a transfer only when other nodes want it.

A copy in the spool costs two thirds of the throughput, and usually no node follows. When one does:

- A node that wants a stream needs the start of the blob, which has gone past. A transfer fetches the blob again from
  its first byte. Otherwise the holder would send all of it twice.
- A node that wants pieces gets the start elsewhere. The rest becomes a transfer.

In both cases the resume loop moves the reader to the transfer (`Content.successor`).
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mirror.core.errors import LeftBehindError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from mirror.core.content.chunks import Piece
    from mirror.core.content.source import Content, Request, Source
    from mirror.p2p.transfers.spool import SpoolFile
    from mirror.p2p.transfers.transfer import Transfer

RESTART_PART_MAX: Final = 1 / 3
"""The maximum share of a blob that is fetched twice. From a half on, sharing the holder's link is faster for the
reader.
"""
RESTART_S_MAX: Final = 5.0
"""The maximum age of a relay that is restarted. The reader waits about as long for the transfer to catch up."""


class Relay:
    """The body of `content`, which `source` opened for `request`. `over` is called when the relay ends.

    `file` belongs to `request.gaps`, if the request has a piece map. `share` starts a transfer of the rest into that
    file, or returns None if the blob already has a transfer.
    """

    def __init__(
        self,
        request: Request,
        source: Source,
        content: Content,
        *,
        file: SpoolFile | None,
        share: Callable[[Content, SpoolFile], Transfer | None],
        over: Callable[[Relay], None],
    ) -> None:
        assert content.positions is not None
        self.request = request
        self.source = source
        self._relayed = replace(content)
        self._size = content.positions.stop
        self._file = file
        self._share = share
        self._over = over
        self._transfer: Transfer | None = None
        self._began_at = asyncio.get_running_loop().time()

    def restart(self) -> Request | None:
        """Return the request for a transfer from the first byte, or None if it is too late for that."""
        stream, gaps = self._relayed.stream, self.request.gaps
        if stream is None or (gaps is not None and gaps.wanted):
            return None
        age_s = asyncio.get_running_loop().time() - self._began_at
        if age_s > RESTART_S_MAX or stream.came > RESTART_PART_MAX * self._size:
            return None
        return replace(self.request, gaps=None, slot_at=self._relayed.holder, missed=set())

    def move_to(self, transfer: Transfer) -> None:
        """End the holder's response, so that the reader continues from `transfer`."""
        assert self._relayed.stream is not None
        self._transfer = transfer
        self._relayed.stream.leave()

    async def successor(self, position: int) -> Content | None:
        """Return the rest from the transfer or the faster source that replaces the relay, if any. Raises
        `LeftBehindError`.
        """
        gaps = self.request.gaps
        if self._file is not None and gaps is not None:
            gaps.pieces.skip(position)
        if self._transfer is None:
            other = await self._relayed.successor(position) if self._relayed.successor else None
            if other is None or self._file is None or gaps is None or not gaps.wanted:
                return other  # none, or a faster source that is relayed as well
            self._file.skip(position)
            self._transfer = self._share(other, self._file)
            if self._transfer is None:
                raise LeftBehindError("the rest cannot be shared")
            self._file = None
        rest = range(position, self._size)
        return replace(self._transfer.content, positions=rest, body=self._transfer.take_over(rest))

    def pieces(self) -> AsyncGenerator[Piece, None]:
        """Yield the holder's bytes."""
        return self._relayed.body.pieces()

    async def release(self) -> None:
        """Leave the exchange of pieces, and free the space that was reserved for it."""
        self._over(self)
        file, self._file = self._file, None
        if file is not None and self.request.gaps is not None:
            try:
                await self.request.gaps.stop(for_good=True)
            finally:
                await file.abort()

    async def aclose(self) -> None:
        """Close the holder's response."""
        try:
            await self.release()
        finally:
            await self._relayed.body.aclose()
