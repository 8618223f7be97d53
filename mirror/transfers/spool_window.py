"""A window on a blob in flight: when its file cannot grow, the bytes that all readers have passed are punched out.

The writer then waits for the slowest reader, as long as that moves at all: a node that serves several peers has less
bandwidth for each than its own client could use. A reader that stands still while another one waits is *left behind*,
and continues from another source. The last reader never is.

A reader's progress shows when its connection accepts more, about 300 kB at a time, so 150 kB/s counts as moving.
Without zero copy it shows after each chunk (`mirror.transfers.transfer.WINDOW_PIECE_BYTES`), which takes 350 kB/s.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, Protocol

from mirror.errors import UnavailableError
from mirror.transfers.spool import PUNCH_BYTES

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from mirror.transfers.spool import SpoolFile

HELD_UP_S: Final = 3.0
"""How long the slowest reader may stand still while another one waits. A higher value lets a paused client delay a
rollout for longer. A lower one costs more requests, and a second copy if only the registry has the blob."""


class Reader(Protocol):
    """A reader of the file."""

    position: int
    """The reader no longer needs the bytes before it."""
    moves: int
    """Increases whenever the reader takes bytes, also within a piece."""
    left_behind: bool
    """Set before its bytes are punched out, including those of the piece that it is reading."""


class Window:
    """The part of a file from `start` on; holes before it. `changed` waits until a reader comes, moves or leaves."""

    def __init__(self, file: SpoolFile, readers: set[Reader], changed: Callable[[], Awaitable[object]]) -> None:
        self.start = 0
        self._file = file
        self._readers = readers
        self._changed = changed

    async def make_room(self, written: int, length: int, held_back: int = 0) -> None:
        """Wait until there is space for `length` bytes behind those that are `written`.

        Readers cannot get the last `held_back` of those yet. While there is no reader this waits for one, without end.
        Raises `UnavailableError` when the filesystem cannot punch.
        """
        while written + length - self.start > self._file.room:
            if await self._file.grow():
                continue
            passed = min([written, *(reader.position for reader in self._readers)]) if self._readers else self.start
            passed -= passed % PUNCH_BYTES
            if passed <= self.start:
                await self._step(written - held_back)
                continue
            start, self.start = self.start, passed  # nobody joins there from now on
            if not await self._file.punch(start, passed):
                raise UnavailableError("the spool is full, and its filesystem cannot free parts of a file")
            self._file.shrink(written + length - self.start)

    async def _step(self, readable: int) -> None:
        """Wait for a change. Leave the slowest reader behind if it stands still while another one waits."""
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
