"""Where an object lies while it is in flight: unlinked files, within a limit for all of them together.

A file on disk, not in memory: written pages count as cache, which the kernel takes back under pressure, and what is
gone within half a minute never reaches the disk at all. (A tmpfs would count as this process's memory.)

An object that would take more than half of what is left gets a *window*: a file from which what everybody has passed
is punched out as it goes on. So a few large objects leave room for others: what has none cannot be shared, and with a
herd behind it each of its nodes would ask the registry. Only whole blocks of `PUNCH_BYTES` are punched, at multiples of
it: the page cache holds files in large folios, and punching a part of one that sendfile has just queued sends zeros to
the client.
"""

from __future__ import annotations

import ctypes
import logging
import tempfile
from typing import TYPE_CHECKING, Final

from mirror.content.incoming_file import IncomingFile
from mirror.content.threads import in_thread, in_thread_or_here
from mirror.errors import CorruptError

if TYPE_CHECKING:
    import socket
    from collections.abc import Sequence
    from io import FileIO
    from pathlib import Path

    from mirror.oci import Digest

FILES_MAX: Final = 256
"""Objects in the spool at the same time; each has two descriptors."""
PUNCH_BYTES: Final = 8 * 1024 * 1024
WINDOW_BYTES: Final = 128 * 1024 * 1024
"""What an object that is not kept whole may hold at a time."""
RESERVED_BYTES: Final = 8 * 1024 * 1024
"""Blocks are asked for so many bytes at a time, ahead of what is written: ext4 would do so for each page, which takes
half of the CPU that writing takes. Steps of 4 to 16 MiB are alike."""
WINDOW_BYTES_MIN: Final = 4 * PUNCH_BYTES
"""The least that a window needs, to be written at one end while it is read and punched at the other."""

_PUNCH_HOLE: Final = 0x02
_KEEP_SIZE: Final = 0x01
_log = logging.getLogger("mirror.spool")
_libc = ctypes.CDLL(None, use_errno=True)
_fallocate = _libc.fallocate64 if hasattr(_libc, "fallocate64") else _libc.fallocate
_fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]


class Spool:
    """At most `bytes_max` bytes in `FILES_MAX` files, which have no name in `directory`."""

    def __init__(self, directory: Path, bytes_max: int) -> None:
        self._directory = directory
        self._left = bytes_max
        self._files = 0

    def take(self, digest: Digest, size: int, *, verify: bool) -> SpoolFile | None:
        """A file for an object of `size` bytes, whole or as a window; None when the spool is full."""
        room = self.room_for(size)
        if room is None:
            return None
        self._files += 1
        self._left -= room
        return SpoolFile(self, room, digest if verify else None)

    def room_for(self, size: int) -> int | None:
        """How many bytes of an object a file would hold at a time; None when the spool is full."""
        share = max(self._left // 2, WINDOW_BYTES_MIN)
        room = size if size <= share else min(WINDOW_BYTES, share)
        return None if self._files >= FILES_MAX or room > self._left else room

    def give_back(self, room: int) -> None:
        """A file is gone."""
        self._files -= 1
        self._left += room

    def make(self) -> FileIO:
        """A new file; blocks. Raises `OSError`."""
        try:
            return tempfile.TemporaryFile(dir=self._directory, buffering=0)
        except FileNotFoundError:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            return tempfile.TemporaryFile(dir=self._directory, buffering=0)

    def check(self) -> None:
        """Say so when there can be no files, rather than at the first pull; blocks."""
        try:
            self.make().close()
        except OSError as error:
            _log.warning(
                "spool_dir %s cannot be used, so objects are not shared while they come: %s",
                self._directory,
                error.strerror or error,
            )


class SpoolFile:
    """An object on its way through; a `mirror.stores.Ingest` that nobody keeps. Hashed when `digest` is given.

    `room` is how many bytes it may hold at a time. The blocking work is done in threads.
    """

    keeps = False

    def __init__(self, spool: Spool, room: int, digest: Digest | None) -> None:
        self.room = room
        self._spool = spool
        self._digest = digest
        self._file = IncomingFile(spool.make, digest, self._reserve)
        self._reserved = 0  # of which blocks of RESERVED_BYTES, as bits: pieces come in any order
        self._punched = 0
        self._ended = False

    @property
    def verifies(self) -> bool:
        """Whether `commit` tells if the bytes are right."""
        return self._digest is not None

    @property
    def written(self) -> int:
        """How many bytes are there; see `mirror.content.incoming_file`."""
        return self._file.written

    async def write(self, chunks: Sequence[bytes]) -> bool:
        """Add bytes; False when the disk does not take them."""
        try:
            await in_thread(self._file.write, chunks)
        except OSError as error:
            _log.warning(
                "the spool does not take more, so objects are not shared while they come; is spool_dir full? %s", error
            )
            return False
        return True

    async def write_from(self, connection: socket.socket, wanted: int) -> int:
        """Add what comes on a connection; see `mirror.stores.Ingest`."""
        return await in_thread(self._file.write_from, connection, wanted)

    def take_from(self, connection: socket.socket, wanted: int) -> int:
        """The same in the caller's thread."""
        return self._file.write_from(connection, wanted)

    def skip(self, position: int) -> None:
        """Begin here: whoever reads it has what lies before."""
        self._file.skip(position)

    async def put(self, chunk: bytes, position: int) -> None:
        """Write bytes beyond what is written; see `mirror.stores.Ingest`."""
        await in_thread(self._file.put, chunk, position)

    async def put_from(self, connection: socket.socket, wanted: int, position: int) -> int:
        """The same with what comes on a connection."""
        return await in_thread(self._file.put_from, connection, wanted, position)

    async def extend(self, stop: int) -> bool:
        """What was put there counts as written."""
        try:
            if self._digest is None:  # nothing is read
                self._file.extend(stop)
            else:
                await in_thread(self._file.extend, stop)
        except OSError as error:
            _log.warning("the spool cannot be read: %s", error)
            return False
        return True

    def reader(self) -> int:
        """A descriptor on what was written, the caller's to close; after the first `write`."""
        return self._file.reader()

    async def punch(self, start: int, stop: int) -> bool:
        """Free the room of some bytes that nobody will read again; False when this filesystem cannot."""
        assert start % PUNCH_BYTES == stop % PUNCH_BYTES == 0, "a part of a folio must not be punched"
        return await in_thread(self._punch, start, stop)

    async def commit(self) -> bool:
        """Say whether it is kept (never). Raises `CorruptError` when the bytes were hashed and are wrong."""
        if self._digest is not None and await in_thread_or_here(self._file.finish) != self._digest.hex:
            raise CorruptError(f"the bytes are not {self._digest}")
        return False

    async def abort(self) -> None:
        """Free the space; closing a large file takes up to 0.1 s, so that is for a thread as well."""
        if not self._ended:
            self._ended = True
            try:
                await in_thread_or_here(self._file.finish)
            finally:
                self._spool.give_back(self.room)

    def _reserve(self, file: int, start: int, stop: int) -> None:
        """Ask for blocks, within the room; where there are none, or none can be asked for, writing does as it can."""
        for block in range(start // RESERVED_BYTES, -(-stop // RESERVED_BYTES)):
            begin, end = block * RESERVED_BYTES, min((block + 1) * RESERVED_BYTES, self._punched + self.room)
            if begin < end and not self._reserved >> block & 1:
                _fallocate(file, _KEEP_SIZE, begin, end - begin)
                self._reserved |= 1 << block

    def _punch(self, start: int, stop: int) -> bool:
        with self._file.held() as file:
            if file is None:
                return False
            self._punched = stop
            return int(_fallocate(file, _PUNCH_HOLE | _KEEP_SIZE, start, stop - start)) == 0
