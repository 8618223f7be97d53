"""The writer of a transfer: it fills the file from a body, as fast as the readers allow.

The body is a resume loop (`mirror.content.resuming`), so the writer never sees a change of source. It handles what any
source can send:

| piece | from | the writer |
|---|---|---|
| bytes | the registry, or a peer over TLS | collects them and writes them in a thread |
| `SocketPiece` | a peer | splices them into the file |
| `GapsPiece` | many peers (`mirror.peers.piece_taker`) | follows the first gap, while others write the pieces |
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Final

from mirror.content.pieces import GapsPiece, SocketPiece, read_piece
from mirror.content.socket_to_file import BATCH_BYTES, NoRoomError, finished, readable, worth_waking
from mirror.content.threads import NoThreadError
from mirror.errors import UnavailableError

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.content.gaps import Gaps
    from mirror.content.rounds import Rounds
    from mirror.content.source import Content
    from mirror.stores import Ingest
    from mirror.transfers.spool_window import Window

GATHERED_BYTES_MAX: Final = 2 * 1024 * 1024
"""What waits in memory for the disk. While a thread writes, the next bytes are gathered."""
END_S: Final = 1.0
"""How long a source whose last byte came may take to end."""


class Bell:
    """Wakes every task that waits for a change."""

    _event: asyncio.Event | None = None

    def ring(self) -> None:
        """Wake them."""
        if self._event is not None:
            self._event.set()
            self._event = None

    async def wait(self) -> None:
        """Wait for the next ring."""
        if self._event is None:
            self._event = asyncio.Event()
        await self._event.wait()


@dataclass(frozen=True, slots=True)
class Readers:
    """What a writer knows of the transfer's readers."""

    moved: Bell
    """Rings when a reader or the writer has moved."""
    far_behind: Callable[[], bool]
    """Whether the writer has to wait for them."""
    gather_s: Callable[[], float]
    """How long bytes may collect in a connection before they are written."""
    written: Callable[[], None]
    """Tells them that the file has grown."""


class Writer:
    """Writes the body of `content` behind what `file` has. With `rounds`, it reads slow connections together."""

    def __init__(
        self,
        content: Content,
        file: Ingest,
        readers: Readers,
        *,
        window: Window | None,
        gaps: Gaps | None,
        rounds: Rounds | None,
    ) -> None:
        assert content.descriptor.size is not None
        self.fetched = file.written
        """How many bytes are written or on their way to the disk."""
        self._content = content
        self._body = content.body
        self._size = content.descriptor.size
        self._file = file
        self._readers = readers
        self._window = window
        self._gaps = gaps
        self._rounds = rounds
        self._gathered: deque[bytes] = deque()
        self._gathered_bytes = 0
        self._drawn: SocketPiece | GapsPiece | None = None
        self._drawn_up = Bell()
        self._reading: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Write up to the last byte. Raises `UnavailableError` when the source or the disk fails."""
        reading = self._reading = asyncio.create_task(self._read())
        reading.add_done_callback(lambda _: self._readers.moved.ring())
        await self._write(reading)
        await asyncio.wait([reading], timeout=END_S)  # so the source learns that all of it was taken

    async def aclose(self) -> None:
        """Stop reading, and release the source."""
        reading, self._reading = self._reading, None
        if reading is not None:
            reading.cancel()
            await asyncio.wait([reading])
        await self._body.aclose()

    async def _read(self) -> None:
        """Collect chunks while a thread writes the previous ones. Other kinds of piece are left to `_write`."""
        async with aclosing(self._body.pieces()) as pieces:
            async for piece in pieces:
                if self._gaps is not None and not (self._gaps.in_order or isinstance(piece, GapsPiece)):
                    await self._gaps.stop()
                if isinstance(piece, SocketPiece | GapsPiece):
                    self._drawn = piece
                    self._readers.moved.ring()
                    while self._drawn is piece:
                        await self._drawn_up.wait()
                    continue
                async with aclosing(read_piece(piece)) as chunks:
                    async for chunk in chunks:
                        while self._gathered_bytes >= GATHERED_BYTES_MAX or self._readers.far_behind():
                            await self._readers.moved.wait()
                        self._gathered.append(chunk)
                        self._gathered_bytes += len(chunk)
                        self.fetched += len(chunk)
                        self._readers.moved.ring()

    async def _write(self, reading: asyncio.Task[None]) -> None:
        while self._file.written < self._size:
            if self._gathered:
                chunks, length = tuple(self._gathered), self._gathered_bytes
                self._gathered.clear()
                self._gathered_bytes = 0
                if self._window is not None:
                    await self._window.make_room(self._file.written, length)
                if not await self._file.write(chunks):
                    raise UnavailableError("the disk took no more")
                self._readers.written()
            elif self._drawn is not None:
                await (self._take(self._drawn) if isinstance(self._drawn, GapsPiece) else self._draw(self._drawn))
                self._drawn = None
                self._drawn_up.ring()
            elif reading.done():
                raise reading.exception() or UnavailableError("the source ended early")
            else:
                await self._readers.moved.wait()

    async def _take(self, piece: GapsPiece) -> None:
        """Count the pieces that are in the file as written, up to the first gap."""
        start, gaps = self._file.written, piece.gaps
        while piece.sent < piece.length:
            stop = min(gaps.reached, start + piece.length)
            if stop > self._file.written:
                if not await self._file.extend(stop):
                    raise UnavailableError("what came in pieces cannot be read")
                piece.sent = self._file.written - start
                self.fetched = self._file.written
                self._content.givers += {*chain.from_iterable(gaps.givers.values())}.difference(self._content.givers)
                self._content.relays += gaps.relays.difference(self._content.relays, self._content.givers)
                self._readers.written()
            elif piece.failure:
                return
            else:
                await gaps.changed()

    async def _draw(self, piece: SocketPiece) -> None:
        """Move bytes from a connection into the file without reading them; ends early as `read_piece` does."""
        length = enough = wanted = 0
        while piece.sent < piece.length:
            while self._readers.far_behind():
                await self._readers.moved.wait()
            is_fast, left = 0 < length == wanted, piece.length - piece.sent
            # Less came in a tick than the kernel would have woken for, and the end is not near.
            is_slow = 0 < length < min(enough, left // 2)
            wanted = min(BATCH_BYTES, left)
            if self._window is not None:
                await self._window.make_room(self._file.written, wanted)
            try:
                if not is_slow or (length := await self._take_in_round(piece, wanted)) < 0:
                    if not is_fast:
                        enough = min(wanted, worth_waking(self._file.written, self._size - self._file.written))
                        await readable(piece.socket, enough, piece.silence_s, self._readers.gather_s())
                    length = await finished(self._file.write_from(piece.socket, wanted))
            except (NoRoomError, NoThreadError) as error:
                raise UnavailableError(f"nothing more can be written: {error}") from None
            except BlockingIOError:
                length = 0
                continue
            except OSError as error:
                piece.failure = str(error)
                return
            if not length:
                piece.failure = f"it ended {piece.length - piece.sent} bytes early"
                return
            piece.sent += length
            self.fetched += length
            self._readers.written()

    async def _take_in_round(self, piece: SocketPiece, wanted: int) -> int:
        """As `Ingest.write_from`, at the next tick; -1 when there are no rounds."""
        if self._rounds is not None:
            with suppress(NoThreadError):
                return await self._rounds.run(
                    partial(self._file.take_from, piece.socket, wanted), self._readers.gather_s()
                )
        return -1
