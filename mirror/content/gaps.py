"""An object that comes in pieces, in any order, into the file of a transfer.

What is there from the first byte on is *written*, as of every file (`mirror.content.incoming_file`); its readers know
nothing of gaps. What lies beyond the first gap is known here. It is for others that take pieces, and becomes written
when the gap closes.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING, Protocol

from mirror.content.pieces import GapsPiece
from mirror.oci import ByteRange
from mirror.swarm.pieces import Arrival, Pieces

if TYPE_CHECKING:
    import socket
    from collections.abc import AsyncGenerator, Callable, Sequence

    from mirror.content.pieces import Piece
    from mirror.content.source import Body, Content, Request, Source


class GapFile(Protocol):
    """The file, as far as gaps go; see `mirror.stores.Ingest`."""

    async def put(self, chunk: bytes, position: int) -> None:
        """Write bytes beyond what is written. Raises `OSError`."""
        ...

    async def put_from(self, connection: socket.socket, wanted: int, position: int) -> int:
        """The same with what has come on a connection."""
        ...


class Gaps:
    """The pieces of an object of `size` bytes, and the file that they go into."""

    wanted = False
    """Whether many want it: then it is better taken in pieces than as a stream of one member."""

    def __init__(self, file: GapFile, size: int) -> None:
        self.file = file
        self.pieces = Pieces(size)
        self.closed = False
        self.in_order = False
        """Whether a source gives the rest in order now: nobody is asked for pieces."""
        self.on_wanted: Callable[[], None] = lambda: None
        self.sources: dict[int, str] = {}
        """Which member gives each piece that comes now."""
        self.givers: dict[int, Sequence[str]] = {}
        """Who had each piece first, as whoever gave it says."""
        self.relays: set[str] = set()
        """Who gave pieces that others had before."""
        self.tasks: set[asyncio.Task[None]] = set()
        """Those that put something into the file."""
        self.writing = asyncio.Lock()
        """Whoever puts something into the file holds it: the kernel lets one write at a time, and others spin."""
        self._changed = asyncio.Event()

    @property
    def reached(self) -> int:
        """How many bytes are there from the first on, also of a piece that is still coming."""
        pieces = self.pieces
        return min(self._has(pieces.first), pieces.size)

    @property
    def come(self) -> int:
        """How many bytes are there from the first on, in whole pieces; without the last, so that something is left."""
        pieces = self.pieces
        return min(pieces.first, pieces.count - 1) * pieces.piece_bytes

    def has(self, position: int) -> int:
        """Up to where the bytes from `position` on are there, within its piece."""
        return max(position, self._has(position // self.pieces.piece_bytes))

    def written(self, size: int) -> None:
        """So many bytes are there from the first on, which come in order."""
        pieces = self.pieces
        while not pieces.whole:
            piece, have = pieces.first, size - pieces.first * pieces.piece_bytes
            if piece not in pieces.coming:
                had = max(0, min(have, pieces.size_of(piece)))
                began_at = asyncio.get_running_loop().time()
                pieces.begin(piece, Arrival(pieces.size_of(piece), began_at, had, had))
            arrival = pieces.coming[piece]
            arrival.have = max(arrival.have, min(have, arrival.size))
            if have < arrival.size:
                break
            pieces.end(piece)
        self.ring()

    def want(self) -> None:
        """Others want it as well, and have no source that gives it to them in order."""
        if not self.wanted:
            self.wanted = True
            self.on_wanted()

    def ring(self) -> None:
        """More is there, or it ended."""
        event, self._changed = self._changed, asyncio.Event()
        event.set()

    async def changed(self) -> None:
        """Wait until more is there, or it ended."""
        await self._changed.wait()

    async def stop(self, *, for_good: bool = False) -> None:
        """Let nobody put anything into the file, until `resume`."""
        self.in_order = True
        if for_good:
            self.closed, self.on_wanted = True, lambda: None  # it refers to a response, and that to this
        self.ring()
        tasks = list(self.tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def resume(self) -> None:
        """Pieces may come again."""
        if self.in_order and self.pieces.first in self.pieces.coming:
            self.pieces.end(self.pieces.first)
        self.in_order = False

    def _has(self, piece: int) -> int:
        pieces, start = self.pieces, piece * self.pieces.piece_bytes
        if piece >= pieces.count or pieces.here >> piece & 1:
            return start + (pieces.size_of(piece) if piece < pieces.count else 0)
        arrival = pieces.coming.get(piece)
        return start + int(arrival.have) if arrival else start


async def open_rest(source: Source, request: Request) -> Content:
    """Open the rest of an object where it is given in order, without what came in pieces since the request was made."""
    start, gaps = request.range.first if request.range else 0, request.gaps
    if gaps is None or gaps.come <= start:
        return await source.open(request)
    come = gaps.come
    content = await source.open(request.in_part(ByteRange.starting_at(come)))
    if content.positions and content.positions.start == come:
        content.body = _Rest(GapsPiece(gaps, come - start), content.body)
        content.positions = range(start, content.positions.stop)
        content.only_reader = False  # it is not for a client, but for the file
    return content


class _Rest:
    """What is in the file already, and then the bytes of a body."""

    def __init__(self, come: GapsPiece, body: Body) -> None:
        self._come = come
        self._body = body

    async def pieces(self) -> AsyncGenerator[Piece, None]:
        """The bytes in order."""
        yield self._come
        async with aclosing(self._body.pieces()) as pieces:
            async for piece in pieces:
                yield piece

    async def aclose(self) -> None:
        """Release the source."""
        await self._body.aclose()
