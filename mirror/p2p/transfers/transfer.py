"""A transfer: one blob in flight on this node. Its writer fills a file, and any number of readers send from it.

There is one transfer for each (registry, digest), so a registry that sends wrong bytes spoils only its own. Readers
come and go, each at its own offset. The writer runs at most `AHEAD_BYTES_MAX` ahead of the foremost reader, and stops
`LINGER_S` after the last one has left. Neither limit applies to a blob that the store keeps, and `run_ahead` lifts the
first. A large blob's file holds only its newest bytes (`mirror.p2p.transfers.spool_window`).

A transfer is never the reason that a pull fails. When it ends early, its readers get an `UnavailableError` at that
offset and continue from another source (`mirror.core.content.resuming`). A transfer that only lost its sources is
*paused*: its resume loop tries again with the next request's credentials. Any other failure ends the transfer.
"""

from __future__ import annotations

import asyncio
import logging
import os
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from mirror.core.content.chunks import FilePiece
from mirror.core.content.socket_to_file import GATHER_S
from mirror.core.content.source import Content, MemoryBody
from mirror.core.content.verification import hashed_on_its_way
from mirror.core.errors import LeftBehindError, NoSourceLeftError, PieceEndedError, UnavailableError
from mirror.core.notifier import Notifier
from mirror.core.oci import ByteRange
from mirror.core.threads import in_thread_or_here
from mirror.p2p.transfers.spool import SpoolFile
from mirror.p2p.transfers.spool_window import BackedWindow, Window
from mirror.p2p.transfers.writer import Writer

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from mirror.core.content.chunks import Piece
    from mirror.core.content.gaps import Gaps
    from mirror.core.content.source import Body, Request
    from mirror.p2p.transfers.runtime_copy import RuntimeCopy
    from mirror.p2p.transfers.spool_window import Reader
    from mirror.stores import Ingest

LINGER_S: Final = 5.0
"""How long a transfer without readers stays, for a client that reconnects and for nodes that are late."""
AHEAD_BYTES_MAX: Final = 64 * 1024 * 1024
"""How far the writer runs ahead of the foremost reader. This bounds what is fetched for a client that has left. A
reader that wants to start further ahead of the writer than this gets its own request."""
RANGES_AHEAD_BYTES_MAX: Final = 2 * 1024 * 1024 * 1024
"""The limit that replaces `AHEAD_BYTES_MAX` for a runtime's parallel ranges, such as 20 of 64 MiB. The runtime writes
them in order, so it loses nothing by waiting. containerd leaves the end of each range open, unlike clients that read
only parts of a blob.
"""
PIECE_BYTES_MAX: Final = 8 * 1024 * 1024
"""How much a reader gets at a time. Its position is known after each piece."""
CLIENT_BYTES: Final = 2 * 1024 * 1024
CLIENT_S: Final = 1.0
"""A local client gets this much at a time, or what arrived in this time, because each send costs more than its bytes.
Followers get every byte at once."""
FOLLOWED_S: Final = GATHER_S / 4
FOLLOWED_BYTES_MAX: Final = 64 * 1024 * 1024
"""Bytes that a follower waits for are collected for less time: each node delays the chain by that much, and a full link
never catches up. For a larger blob the gain is not worth the wake-ups."""
HELD_BACK_BYTES: Final = 64 * 1024
"""The end of a hashed blob, which no reader gets before the hash is known to be right."""
FIRST_BYTES_S: Final = 10.0
"""How long a reader waits for the byte at its offset before it gets its own request."""
QUEUED_S: Final = 2.5
"""The wait that replaces `FIRST_BYTES_S` for a blob in pieces and for a runtime's range. The response then starts
without that byte, because a runtime waits only 30 s for the headers. It exceeds
`mirror.p2p.transfers.single_flight.PENDING_S`, so that a peer is told to retry.
"""
VERIFIED_S: Final = 5.0
"""How long a client waits for a small blob to be verified. A slower blob streams, or the runtime would time out and
start again at the registry."""
WINDOW_PIECE_BYTES: Final = 1024 * 1024
"""How much a reader in a window gets at a time. The space is free only when it has sent all of that."""

log = logging.getLogger("mirror.transfer")


class Transfer:
    """One blob in flight: `content` is written to `file`. With `gaps`, pieces may fill the file in any order.

    `changed` is called when the writer ends or starts again, when the transfer stops being `joinable`, and when it is
    `closed`. With the runtime's `copy`, a window loses no bytes. `rounds` is ignored; earlier releases pass it.
    """

    def __init__(
        self,
        content: Content,
        file: Ingest,
        changed: Callable[[Transfer], None],
        gaps: Gaps | None = None,
        rounds: object = None,
        *,
        copy: RuntimeCopy | None = None,
    ) -> None:
        assert content.descriptor.size is not None, "a blob of unknown size is not shared"
        self.content = content
        self.size = content.descriptor.size
        self.failure: UnavailableError | None = None
        self.descriptor = -1
        self.verifies = file.verifies
        self.closed = False
        self._next_label = content.source  # the metrics label for the first request; later ones count as `in_flight`
        self._file = file
        self._verified = not file.verifies
        self._begins_at = self._foremost = file.written
        self._readers: set[Reader] = set()
        self._was_read = False
        self.gaps = gaps
        self._waiting: dict[Callable[[], None], int] = {}  # what to call when the byte at a position can be read
        self._readers_changed = Notifier()  # a reader joined, advanced or left
        self._window: Window | None = None
        if isinstance(file, SpoolFile) and file.room < self.size:
            parts = file, self._readers, self._readers_changed.wait
            if copy is None:
                self._window = Window(*parts)
            else:
                self._window = BackedWindow(
                    *parts, copy, descriptor=lambda: self.descriptor, has_client=self._has_client
                )
        self._copy = copy
        self.is_backed = copy is not None
        self._keeps_all = self.is_backed or self._window is None  # so no reader holds back the writer
        self._waited_at = float("-inf")
        assert gaps is None or self._window is None, "pieces come anywhere in the file"
        self.piece_bytes_max = PIECE_BYTES_MAX if self._keeps_all else WINDOW_PIECE_BYTES
        self._changed = changed
        self._lingering: asyncio.TimerHandle | None = None
        self._closing: asyncio.Task[None] | None = None
        self._feeding = asyncio.create_task(self._feed())
        self._linger()

    async def open(self, request: Request, *, verified: bool) -> Content | None:
        """Open the requested range when its first bytes have arrived. Returns None if another source would be faster.

        With `verified`, a small blob opens only when it is complete and its hash is right. After `VERIFIED_S` it
        streams instead, and only its end is held back.
        """
        positions = request.range.resolve(self.size) if request.range else range(self.size)
        content = self.content
        if not positions:
            return Content(content.descriptor, range(0), MemoryBody(b""), content.origin, content.holder)
        if self.joinable and request.range is not None and request.range.last is not None:
            in_piece = self._open_in_piece(positions)
            if in_piece is not None:
                return in_piece
        queues = verified and positions.start > 0 and request.range == ByteRange.starting_at(positions.start)
        ahead_max = RANGES_AHEAD_BYTES_MAX if queues else AHEAD_BYTES_MAX
        if not self.joinable or self._has_dropped(positions.start) or positions.start > self.written + ahead_max:
            return None
        body = TransferBody(self, positions, gathers=verified and self._keeps_all)
        try:
            if verified and hashed_on_its_way(request, self.size):
                with suppress(TimeoutError):
                    async with asyncio.timeout(VERIFIED_S):
                        await self.reach(self.size - 1)
            await self._reach_start_in_time(positions.start, queues=queues)
        except BaseException as error:
            await body.aclose()
            if isinstance(error, TimeoutError | UnavailableError):
                return None
            raise
        source, self._next_label = self._next_label, "in_flight"
        return replace(content, positions=positions, body=body, source=source)

    def take_over(self, positions: range) -> Body:
        """Continue a response that began elsewhere, however far ahead it is. Raises `LeftBehindError` if the bytes are
        gone.
        """
        if not self.joinable or self._has_dropped(positions.start):
            raise LeftBehindError("the transfer that had the rest is gone")
        return TransferBody(self, positions, gathers=self._keeps_all)

    def _open_in_piece(self, positions: range) -> Content | None:
        """Open a range within one piece that has begun to arrive, also behind a gap."""
        gaps = self.gaps
        if gaps is None or not self._start <= positions.start < gaps.has(positions.start):
            return None
        piece = positions.start // gaps.pieces.piece_bytes
        if (positions.stop - 1) // gaps.pieces.piece_bytes != piece:
            return None
        if self.descriptor < 0:
            self.descriptor = self._file.reader()
        origins, body = list(gaps.givers.get(piece, self.content.givers)), _PieceBody(self, gaps, positions)
        return replace(self.content, positions=positions, body=body, source="in_flight", givers=origins)

    async def _reach_start_in_time(self, position: int, *, queues: bool) -> None:
        """Wait for a reader's first byte. Raises `TimeoutError`, unless it `queues` or pieces are arriving."""
        try:
            async with asyncio.timeout(QUEUED_S if queues or self._comes_in_pieces() else FIRST_BYTES_S):
                await self.reach(position)
        except TimeoutError:
            if not (queues or self._comes_in_pieces()):
                raise

    def _comes_in_pieces(self) -> bool:
        return self.gaps is not None and not self.gaps.in_order

    def has_passed(self, request: Request) -> bool:
        """Whether the first requested byte has been dropped for lack of space."""
        return self._has_dropped(request.range.resolve(self.size).start if request.range else 0)

    def _has_dropped(self, position: int) -> bool:
        return position < self._start and not (self._copy and self._copy.has(position))

    async def piece(self, reader: Reader, stop: int) -> FilePiece:
        """Return a reader's next bytes, at most up to `stop`. Raises `LeftBehindError` if they have been dropped."""
        start = reader.position
        stop = min(stop, self.readable, start + self.piece_bytes_max)
        if start >= self._start and not reader.left_behind:
            return FilePiece(self.descriptor, start, stop - start, partial(self._is_kept, reader, start))
        if self._copy is None or reader.left_behind:
            raise LeftBehindError("this reader held up the others for too long")
        reader.moves += 1
        if (piece := await self._copy.piece(start, stop)) is None:
            raise LeftBehindError("the runtime's file lacks the next bytes")
        return piece

    def _is_kept(self, reader: Reader, position: int) -> bool:
        reader.moves += 1  # the consumer calls this before it takes more of a piece
        return not reader.left_behind and position >= self._start

    @property
    def waited_at(self) -> float:
        """When the writer last had to wait for this node's runtime or readers, by the event loop's clock."""
        return max(self._waited_at, self._window.waited_at) if self._window else self._waited_at

    @property
    def joinable(self) -> bool:
        """Whether new readers may join: the blob is complete or still arriving."""
        return self.failure is None and self._closing is None

    @property
    def fetched(self) -> int:
        """How many bytes have arrived."""
        return self.written

    @property
    def readers(self) -> int:
        """The number of readers."""
        return len(self._readers)

    @property
    def is_idle(self) -> bool:
        """Whether the transfer is finished: a reader has received its last byte, and no reader is left."""
        return self._was_read and not self._readers and self._feeding.done()

    @property
    def paused(self) -> bool:
        """Whether the transfer has lost its sources but not its bytes, so that `go_on` can resume it."""
        return isinstance(self.failure, NoSourceLeftError) and self._closing is None

    @property
    def written(self) -> int:
        """How many bytes the file has before its first gap."""
        return self._file.written

    def go_on(self, content: Content) -> None:
        """Start a new writer on a paused transfer. The body of `content` continues at `written`."""
        assert self.paused
        if content is not self.content:  # readers share these lists
            self.content.givers += content.givers
            self.content.relays += content.relays
            content.givers, content.relays = self.content.givers, self.content.relays
        self.content, self.failure = content, None
        self._feeding = asyncio.create_task(self._feed())
        self._changed(self)

    @property
    def readable(self) -> int:
        """The position up to which readers may read now."""
        if self.descriptor < 0:
            return 0
        return self.written if self._verified else min(self.written, max(0, self.size - HELD_BACK_BYTES))

    async def reach(self, position: int) -> None:
        """Wait until the byte at `position` can be read. Raises `UnavailableError` if the transfer fails first."""
        while self.readable <= position:
            if self.failure is not None:
                raise type(self.failure)(str(self.failure))
            arrived = asyncio.Event()
            self.tell_of(position, arrived.set)
            try:
                await arrived.wait()
            finally:
                self._waiting.pop(arrived.set, None)

    def tell_of(self, position: int, tell: Callable[[], None]) -> None:
        """Call a function once, when the byte at `position` can be read, or the transfer has failed."""
        self._waiting[tell] = position

    def _wake_readers(self) -> None:
        readable = self.readable if self.failure is None else self.size
        for wake in [wake for wake, position in self._waiting.items() if position < readable]:
            if self._waiting.pop(wake, None) is not None:
                wake()

    def unread(self) -> None:
        """Count the next request as the first, because the first one did not read the blob."""
        self._next_label = self.content.source

    def run_ahead(self) -> bool:
        """Fetch the whole blob, however far behind its readers are. False if the file has no space for that."""
        if self._window is not None:
            return False
        self._foremost = self.size
        self._readers_changed.notify()
        return True

    def join(self, reader: Reader) -> None:
        """Add a reader."""
        self._readers.add(reader)
        if self._lingering is not None:
            self._lingering.cancel()
            self._lingering = None
        self.progressed(reader)

    def progressed(self, reader: Reader) -> None:
        """Record that a reader has advanced."""
        self._foremost = max(self._foremost, reader.position)
        self._readers_changed.notify()

    def leave(self, reader: Reader) -> None:
        """Remove a reader."""
        self._readers.discard(reader)
        self._was_read |= reader.position == self.size
        self._readers_changed.notify()
        if not self._readers:
            self._linger()

    @property
    def _start(self) -> int:
        return self._window.start if self._window else self._begins_at

    def check(self) -> None:
        """Assert the invariants."""
        assert 0 <= self._start <= self.written <= self.size
        assert self._copy or all(reader.position >= self._start for reader in self._readers)

    def end_unread(self) -> None:
        """Stop fetching at once if there is no reader, without waiting for one to come back."""
        if not self._readers:
            self._stop()

    async def aclose(self) -> None:
        """Stop fetching, and free the file."""
        self._stop()
        assert self._closing is not None
        await asyncio.shield(self._closing)

    def _stop(self) -> None:
        if self._closing is None:
            self._closing = asyncio.create_task(self._close())
            self._changed(self)

    def _linger(self) -> None:
        if self._lingering is None:
            self._lingering = asyncio.get_running_loop().call_later(
                0 if self.failure and not self.paused else LINGER_S, self._stop_lingering
            )

    def _stop_lingering(self) -> None:
        self._lingering = None
        wanted_by_store = self._file.keeps and not self._feeding.done()
        if not self._readers and not wanted_by_store:
            self._stop()

    async def _close(self) -> None:
        if self._lingering is not None:
            self._lingering.cancel()
        self._feeding.cancel()
        await asyncio.wait([self._feeding])
        await self.content.body.aclose()  # the writer may not have started
        if self.gaps is not None:
            await self.gaps.stop(for_good=True)
        await self._file.abort()
        if self.descriptor >= 0:
            await in_thread_or_here(os.close, self.descriptor)
        if self._copy is not None:
            await self._copy.aclose()
        self.closed = True
        self._changed(self)

    async def _feed(self) -> None:
        try:
            await Writer(self.content, self._file, self).run()
            await self._file.commit()
            self._verified = True
        except Exception as error:
            self.failure = error if isinstance(error, UnavailableError) else UnavailableError(str(error) or repr(error))
            log.warning(
                "the transfer of %s ended at byte %d: %s",
                self.content.descriptor.digest,
                self.written,
                self.failure,
                exc_info=not isinstance(error, UnavailableError | OSError),
            )
        finally:
            if not self._verified or self.written < self.size:
                self.failure = self.failure or UnavailableError("the transfer was cancelled")
            self._changed(self)  # before a reader sees the failure, and its client retries
            self._wake_readers()
            if self.gaps is not None:
                self.gaps.ring()
            if not self._readers:
                self._linger()
        if isinstance(self._window, BackedWindow) and self.failure is None:
            await self._window.drain()

    async def wait_for_space(self, length: int) -> None:
        """Wait until `length` more bytes may be written. Raises `UnavailableError`."""
        while self.written - self._foremost > AHEAD_BYTES_MAX and not self._file.keeps:
            await self._readers_changed.wait()
            self._waited_at = asyncio.get_running_loop().time()
        if self._window is not None:
            await self._window.make_room(self.written, length, self.written - self.readable)

    def _has_client(self) -> bool:
        return any(isinstance(reader, TransferBody) and reader.gathers for reader in self._readers)

    def gather_s(self) -> float:
        """Return how long bytes may collect before they are written. That is shorter while another node follows."""
        is_followed = any(isinstance(reader, TransferBody) and not reader.gathers for reader in self._readers)
        return FOLLOWED_S if is_followed and self.size <= FOLLOWED_BYTES_MAX else GATHER_S

    def grown(self) -> None:
        """Wake the readers."""
        if self.descriptor < 0:
            self.descriptor = self._file.reader()
        if self.gaps is not None and self.gaps.in_order:
            self.gaps.written(self.written)
        # Wake them in the next iteration of the loop. A thread is then already moving the next bytes, while the readers
        # keep the loop busy for milliseconds.
        asyncio.get_running_loop().call_soon(self._wake_readers)


class _ReaderBody:
    """A reader of a transfer; see `mirror.p2p.transfers.spool_window.Reader`."""

    def __init__(self, transfer: Transfer, positions: range) -> None:
        self._transfer = transfer
        self._stop = positions.stop
        self._open = True
        self.position = positions.start
        self.moves = 0
        self.left_behind = False
        transfer.join(self)

    async def aclose(self) -> None:
        """Stop reading. The transfer continues for its other readers."""
        if self._open:
            self._open = False
            self._transfer.leave(self)


class TransferBody(_ReaderBody):
    """The bytes from a position on, in order. A reader that `gathers` is a local client, and gets many bytes at
    a time.
    """

    def __init__(self, transfer: Transfer, positions: range, *, gathers: bool = False) -> None:
        super().__init__(transfer, positions)
        self._start = positions.start
        self.gathers = gathers

    async def pieces(self) -> AsyncGenerator[Piece, None]:
        """Yield the bytes as the file grows. Raises `UnavailableError` if it ends early, and `LeftBehindError` in a
        hole.
        """
        transfer = self._transfer
        if transfer.readable <= self.position:
            yield b""  # lets the headers go out, for which a runtime has a shorter timeout
        while self.position < self._stop:
            if self.gathers and self.position > self._start:
                with suppress(TimeoutError, UnavailableError):
                    async with asyncio.timeout(CLIENT_S):
                        await transfer.reach(min(self.position + CLIENT_BYTES, self._stop) - 1)
            await transfer.reach(self.position)
            piece = await transfer.piece(self, self._stop)
            yield piece
            self.position = piece.start + piece.sent
            transfer.progressed(self)
            if piece.sent < piece.length and piece.is_kept():  # otherwise the window has moved on
                raise UnavailableError(f"the spool cannot be read: {piece.failure}")


class _PieceBody(_ReaderBody):
    """A part of a piece, for a node that lacks it. A file with a piece map is never a window."""

    def __init__(self, transfer: Transfer, gaps: Gaps, positions: range) -> None:
        super().__init__(transfer, positions)
        self._gaps = gaps

    async def pieces(self) -> AsyncGenerator[Piece, None]:
        """Yield the bytes as they arrive. Raises `UnavailableError` if the piece stops arriving."""
        gaps, piece = self._gaps, self.position // self._gaps.pieces.piece_bytes
        while self.position < self._stop:
            length = min(gaps.has(self.position), self._stop) - self.position
            if length:
                part = FilePiece(self._transfer.descriptor, self.position, length)
                yield part
                self.position += part.sent
                if part.sent < length:
                    raise UnavailableError(f"the spool cannot be read: {part.failure}")
            elif gaps.closed or self._transfer.failure or piece not in gaps.pieces.coming:
                raise PieceEndedError("the piece has stopped arriving")
            else:
                await gaps.changed()
