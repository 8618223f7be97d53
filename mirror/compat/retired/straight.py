"""An object that goes straight on from a holder to its only reader, and is kept here only when other nodes want it.

A copy in the spool costs two thirds of the throughput, and usually nobody follows. When somebody does:

- A node that wants a stream needs the beginning, which has gone past. So a transfer fetches the object once more from
  its first byte, and the reader goes on from that. Otherwise the holder would send all of it twice.
- A node that wants pieces gets the beginning elsewhere. The rest becomes a transfer.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mirror.core.content.chunks import GapsPiece, moved
from mirror.core.errors import LeftBehindError, UnavailableError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from mirror.core.content.chunks import Piece
    from mirror.core.content.source import Body, Content, Request, Source
    from mirror.p2p.transfers.spool import SpoolFile
    from mirror.p2p.transfers.transfer import Transfer

RESTART_PART_MAX: Final = 1 / 3
"""So much of an object is fetched twice at most. From a half on, its reader does better to share the holder's link."""
RESTART_S_MAX: Final = 5.0
"""Nor more than came in this time: the reader waits about as long for the transfer to catch up."""


class StraightBody:
    """The bytes of `content`, which `source` gave for `request`; `over` is told when they no longer go straight on.

    `file` is that of `request.gaps`, if there are any. `share` makes a transfer of the rest in it, unless there is one.
    """

    def __init__(
        self,
        request: Request,
        source: Source,
        content: Content,
        *,
        file: SpoolFile | None,
        share: Callable[[Content, SpoolFile], Transfer | None],
        over: Callable[[StraightBody], None],
    ) -> None:
        assert content.positions is not None
        self.request = request
        self.source = source
        self._content = content
        self._positions = content.positions
        self._body: Body = content.body
        self._file = file
        self._share = share
        self._over = over
        self._transfer: Transfer | None = None
        self._began_at = asyncio.get_running_loop().time()

    def restart(self) -> Request | None:
        """The request for a transfer from the first byte on; None when it is too late for that."""
        stream, gaps = self._content.stream, self.request.gaps
        if stream is None or (gaps is not None and gaps.wanted):
            return None
        age_s = asyncio.get_running_loop().time() - self._began_at
        if age_s > RESTART_S_MAX or stream.came > RESTART_PART_MAX * len(self._positions):
            return None
        return replace(self.request, gaps=None, slot_at=self._content.holder, missed=set())

    def move_to(self, transfer: Transfer) -> None:
        """Leave the holder, and go on from that transfer."""
        assert self._content.stream is not None
        self._transfer = transfer
        self._content.stream.leave()

    async def pieces(self) -> AsyncGenerator[Piece, None]:
        """The bytes as they come. Raises `UnavailableError` when they end too early."""
        position, stop = self._positions.start, self._positions.stop
        try:
            async with aclosing(self._body.pieces()) as pieces:
                async for piece in pieces:
                    if isinstance(piece, GapsPiece):
                        self._go_on_in_pieces(piece, range(position, stop))
                        break
                    yield piece
                    position += moved(piece)
                    if self.request.gaps is not None:
                        self.request.gaps.pieces.skip(position)
        except UnavailableError:
            if self._transfer is None:
                raise
        if self._transfer is None or position == stop:
            return
        await self.aclose()
        self._body = self._transfer.take_over(range(position, stop))
        async with aclosing(self._body.pieces()) as pieces:
            async for piece in pieces:
                self._note_givers(self._transfer.content)
                yield piece

    async def release(self) -> None:
        """Take no part in pieces, and give back the room that was kept for them."""
        self._over(self)
        file, self._file = self._file, None
        if file is not None and self.request.gaps is not None:
            try:
                await self.request.gaps.stop(for_good=True)
            finally:
                await file.abort()

    async def aclose(self) -> None:
        """Release the source, or leave the transfer to others."""
        try:
            await self.release()
        finally:
            await self._body.aclose()

    def _go_on_in_pieces(self, piece: GapsPiece, positions: range) -> None:
        assert self._file is not None
        self._file.skip(positions.start)
        rest = replace(self._content, positions=positions, body=_PiecesBody(piece), only_reader=False)
        self._transfer = self._share(rest, self._file)
        if self._transfer is None:
            raise LeftBehindError("the rest cannot be shared")
        self._file = None

    def _note_givers(self, rest: Content) -> None:
        """Wrong bytes may be those of whoever gave the rest."""
        content = self._content
        content.givers += [name for name in rest.givers if name not in content.givers]
        content.relays += [name for name in rest.relays if name not in content.relays]


class _PiecesBody:
    """What others put into the file."""

    def __init__(self, piece: GapsPiece) -> None:
        self._piece = piece

    async def pieces(self) -> AsyncGenerator[Piece, None]:
        """All of it as one piece."""
        yield self._piece
        if self._piece.sent < self._piece.length:
            raise UnavailableError(self._piece.failure or "it was given up")

    async def aclose(self) -> None:
        """Pieces may go on coming; see `Gaps.stop`."""
