"""Writes one pushed blob into the directory of the setting `push_dir`, and hashes it while it is written."""

import asyncio
import hashlib
import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.background_tasks import shielded
from mirror.core.errors import CorruptError
from mirror.core.file_systems import allocate_exactly
from mirror.core.oci import Digest
from mirror.push.files import NoSpaceError

if TYPE_CHECKING:
    from collections.abc import AsyncIterable

    from mirror.push.blobs import Blobs
    from mirror.push.files import Files

WRITE_BYTES: Final = 2 * 1024 * 1024
"""How much is hashed and written at a time. An upload has at most two such batches in memory."""


class Upload:
    """A blob that is being written to the directory.

    End it with `commit` or `abort`. After a successful `commit`, `abort` does nothing.

    The bytes are hashed with `algorithm` as they arrive. If the digest given to `commit` uses another algorithm, the
    file is read again.
    """

    def __init__(self, files: Files, blobs: Blobs, algorithm: str) -> None:
        self.size = 0
        self._files = files
        self._blobs = blobs
        self._file = files.temporary()
        self._hash = hashlib.new(algorithm)
        self._writing: asyncio.Future[None] | None = None
        self._ended = False

    async def append(self, chunks: AsyncIterable[bytes]) -> None:
        """Add bytes.

        A thread writes one batch while the next arrives. Raises `NoSpaceError`, after which the caller must call
        `abort`.
        """
        batch: list[bytes] = []
        size = 0
        async for chunk in chunks:
            batch.append(chunk)
            size += len(chunk)
            if size >= WRITE_BYTES:
                await self._start(batch, size)
                batch = []
                size = 0
        await self._start(batch, size)
        await self._written()

    async def commit(self, digest: Digest) -> None:
        """Verify the blob and add it to the directory.

        Raises `CorruptError` if its bytes have another digest, and `NoSpaceError`. After an error the caller must call
        `abort`.
        """
        actual = await self._files.change(self._finish, digest.algorithm)
        if actual != digest:
            raise CorruptError(f"the {self.size} bytes that arrived have the digest {actual}, not {digest}")
        self._writing = asyncio.ensure_future(self._adopt(digest))
        await self._written()

    async def abort(self) -> None:
        """Delete what was written, even if the caller is cancelled meanwhile."""
        if not self._ended:
            await shielded(self._blobs.in_background(self._discard()))

    async def _adopt(self, digest: Digest) -> None:
        await self._blobs.adopt(self._file, digest, self.size)
        self._ended = True

    async def _discard(self) -> None:
        with suppress(NoSpaceError):
            await self._written()
        if not self._ended:
            self._ended = True
            await self._blobs.discard(self._file, self.size)

    async def _start(self, batch: list[bytes], size: int) -> None:
        """Wait for the previous batch, reserve space for this one, and start writing it in the background."""
        await self._written()
        await self._blobs.reserve(size)
        self.size += size
        self._writing = asyncio.ensure_future(self._files.change(self._write, batch))

    async def _written(self) -> None:
        """Wait for the running write, if any. Cancelling the caller does not cancel the write."""
        if self._writing is not None:
            await shielded(self._writing)

    def _write(self, batch: list[bytes]) -> None:
        with self._file.open("ab") as file:
            start = file.tell()
            allocate_exactly(file.fileno(), start, start + sum(map(len, batch)))
            for chunk in batch:
                self._hash.update(chunk)
                file.write(chunk)
            file.flush()
            # Starts writing to the disk now, so that the sync at the end has little left to do.
            os.posix_fadvise(file.fileno(), start, 0, os.POSIX_FADV_DONTNEED)

    def _finish(self, algorithm: str) -> Digest:
        with self._file.open("rb") as file:  # not "ab", which would create the file again after an `abort`
            os.fsync(file.fileno())
            hashed = self._hash if self._hash.name == algorithm else hashlib.file_digest(file, algorithm)
        return Digest(algorithm, hashed.hexdigest())
