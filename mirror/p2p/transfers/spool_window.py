"""A window on a blob in flight: its file holds only the newest bytes, and older ones are punched out.

`BackedWindow` is the usual one. It drops the bytes that the runtime has stored, and readers find them there
(`mirror.p2p.transfers.runtime_copy`). So the writer waits only for this node's runtime, and never for a follower.

`Window` is for a blob that outgrows the spool and has no such copy. It drops the bytes that all readers have passed.
The writer then waits for the slowest reader, as long as that moves at all: a node that serves several peers has less
bandwidth for each than its own client could use. A reader that stands still while another one waits is *left behind*,
and continues from another source. The last reader never is.

A reader's progress shows when its connection accepts more, about 300 kB at a time, so 150 kB/s counts as moving.
Without zero copy it shows after each chunk (`mirror.p2p.transfers.transfer.WINDOW_PIECE_BYTES`), which takes 350 kB/s.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

from mirror.core.errors import UnavailableError
from mirror.p2p.transfers.spool import PUNCH_BYTES

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from mirror.p2p.transfers.runtime_copy import RuntimeCopy
    from mirror.p2p.transfers.spool import SpoolFile

HELD_UP_S: Final = 3.0
"""How long the slowest reader may stand still while another one waits. A higher value lets a paused client delay a
rollout for longer. A lower one costs more requests, and a second copy if only the registry has the blob."""
POLL_S_MIN: Final = 0.005
POLL_S_MAX: Final = 0.1
"""How often a full window checks the runtime's file. The pause grows while the file does not."""


class Reader(Protocol):
    """A reader of the file."""

    position: int
    """The reader no longer needs the bytes before it."""
    moves: int
    """Increases whenever the reader takes bytes, also within a piece."""
    left_behind: bool
    """Set before its bytes are punched out, including those of the piece that it is reading."""


class Window:
    """The part of a file from `start` on, with holes before it. `changed` waits until a reader joins, moves or
    leaves.
    """

    def __init__(self, file: SpoolFile, readers: set[Reader], changed: Callable[[], Awaitable[object]]) -> None:
        self.start = 0
        self.waited_at = float("-inf")
        """When the writer last had to wait."""
        self._file = file
        self._readers = readers
        self._changed = changed

    async def make_room(self, written: int, length: int, held_back: int = 0) -> None:
        """Wait until there is space for `length` bytes after those that are `written`.

        Readers cannot get the last `held_back` of those yet. If there is no reader, this waits for one without a
        timeout. Raises `UnavailableError` if the filesystem cannot punch holes.
        """
        while written + length - self.start > self._file.room:
            if not await self._file.grow():
                await self._follow_readers(written, length, held_back, PUNCH_BYTES)

    async def _follow_readers(self, written: int, length: int, held_back: int, block_bytes: int) -> None:
        """Drop the bytes that all readers have passed, or wait for a reader."""
        passed = min(written, min((reader.position for reader in self._readers), default=self.start))
        passed -= passed % block_bytes
        await (self._drop(passed, written + length) if passed > self.start else self._step(written - held_back))

    async def _drop(self, stop: int, needed_to: int) -> None:
        start, self.start = self.start, stop  # no reader gets these bytes from now on
        if not await self._file.punch(start, stop):
            raise UnavailableError("the spool is full, and its filesystem cannot free parts of a file")
        self._file.shrink(needed_to - stop)

    async def _step(self, readable: int) -> None:
        """Wait for a change. Leave the slowest reader behind if it stands still while another one waits."""
        self.waited_at = asyncio.get_running_loop().time()
        if not self._holds_up(readable):
            await self._changed()
            return
        slowest = min(self._readers, key=lambda reader: reader.position)
        moves = slowest.moves

        def stands_in_the_way() -> bool:
            return slowest in self._readers and slowest.moves == moves and self._holds_up(readable)

        try:
            async with asyncio.timeout(HELD_UP_S):
                while stands_in_the_way():
                    await self._changed()
        except TimeoutError:
            if stands_in_the_way():
                slowest.left_behind = True
                self._readers.remove(slowest)

    def _holds_up(self, readable: int) -> bool:
        """Whether a reader is at or beyond the end of what can be read, and so waits for the slowest one."""
        return any(reader.position >= readable for reader in self._readers)


class BackedWindow(Window):
    """A window whose older bytes are in the runtime's `copy`. `descriptor` returns the one that readers use.

    When the copy stops growing while a reader waits, the first row that applies is taken:

    | when | the window |
    |---|---|
    | no local client reads: its pull was cancelled, or it restarts | ends the transfer, so that a follower takes over |
    | the spool has space | grows there |
    | otherwise | moves with its readers, like any `Window` |
    """

    def __init__(
        self,
        file: SpoolFile,
        readers: set[Reader],
        changed: Callable[[], Awaitable[object]],
        copy: RuntimeCopy,
        *,
        descriptor: Callable[[], int],
        has_client: Callable[[], bool],
    ) -> None:
        super().__init__(file, readers, changed)
        self._copy = copy
        self._has_client = has_client
        self._descriptor = descriptor
        self._clock = asyncio.get_running_loop().time
        self._stored_at = self._clock()

    async def make_room(self, written: int, length: int, held_back: int = 0) -> None:
        """Wait for space as `Window` does. A large write may exceed the window, which could never become empty enough
        for it.
        """
        while written + min(length, self._file.room // 4) - self.start > self._file.room:
            if await self._follow_runtime(written, length):
                continue
            if self._idle_s() < HELD_UP_S or not self._holds_up(written - held_back):
                self.waited_at = self._clock()
                await self._pause()
            elif not self._has_client():
                raise UnavailableError("the runtime no longer downloads it")
            elif not await self._file.spill(self._descriptor()):
                await self._follow_readers(written, length, held_back, self._file.block_bytes)

    async def drain(self) -> None:
        """Free the window of a complete blob. A slow follower may keep the transfer open for a long time."""
        size, self._stored_at = self._file.size, self._clock()
        with suppress(UnavailableError, OSError):  # then it is freed when the transfer ends
            while size - self.start >= self._file.block_bytes and self._idle_s() < HELD_UP_S:
                if not await self._follow_runtime(size, 0):
                    await self._pause()

    async def _follow_runtime(self, written: int, length: int) -> bool:
        """Drop the bytes that the runtime has stored. Returns whether there were any."""
        size = self._copy.size
        stop = await self._copy.match(self._descriptor(), self.start, written, self._file.block_bytes)
        if size != self._copy.size >= self.start:
            self._stored_at = self._clock()
        if stop == self.start:
            return False
        await self._drop(stop, written + length)
        return True

    def _idle_s(self) -> float:
        return self._clock() - self._stored_at

    async def _pause(self) -> None:
        await asyncio.sleep(min(max(POLL_S_MIN, self._idle_s()), POLL_S_MAX))
