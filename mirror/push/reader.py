"""Serves the pushed blobs of this node, and finds the damaged ones.

A blob is hashed again when it is read, if its file has changed or was last hashed more than `CHECKED_S` ago. `scrub`
hashes all blobs. Only the runtime verifies a layer above 8 MB on its way, so pulls of such a layer can fail for up to
`CHECKED_S` after it was damaged.

A damaged blob is deleted, and this node's copies of the images that need it are marked as broken. The node then no
longer counts as a holder of those images, so ordinary replication repairs them.
"""

import asyncio
import errno
import hashlib
import logging
import os
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from mirror.core.content.source import Content, FileBody
from mirror.core.content.verification import VERIFY_FIRST_BYTES_MAX
from mirror.core.error_text import describe_error
from mirror.core.errors import NotFoundError, UnavailableError
from mirror.core.oci import MANIFEST_BYTES_MAX, OCTET_STREAM, Descriptor, Digest, Kind, manifest_media_type
from mirror.stores.blob_files import open_in_thread

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from mirror.core.content.source import Request
    from mirror.push.blobs import Blobs
    from mirror.push.files import Files

CHECKED_S: Final = 120.0
"""How long an unchanged file is served without hashing it again. A lower value costs CPU during a long rollout."""
SCRUB_BYTES_PER_S: Final = 4_000_000
"""The rate at which `scrub` reads blobs."""
HASH_BYTES: Final = 2 * 1024 * 1024
"""The number of bytes that are read and hashed in one call to a thread."""

log = logging.getLogger(__name__)


class Reader:
    """A `Source` for requests by digest. `lost` is called with each blob that was found damaged and deleted."""

    def __init__(self, files: Files, blobs: Blobs, clock: Callable[[], float], lost: Callable[[Digest], None]) -> None:
        self._files = files
        self._blobs = blobs
        self._clock = clock
        self._lost = lost
        self._checking: dict[Digest, asyncio.Task[None]] = {}

    def close(self) -> None:
        """Stop hashing."""
        for task in self._checking.values():
            task.cancel()

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object. Raises `SourceError`."""
        content = await self.open(request)
        await content.body.aclose()
        return content.descriptor

    async def open(self, request: Request) -> Content:
        """Open an object. Raises `SourceError`."""
        digest = request.digest
        media_type = OCTET_STREAM
        if request.kind is Kind.MANIFEST:
            media_type = (manifest_media_type(await self.read(digest)) or "") if digest in self._blobs.manifests else ""
        if not media_type or digest not in self._blobs.sizes:
            raise NotFoundError(f"{digest} was not pushed to this node")
        size = self._blobs.sizes[digest]
        with self._reading(digest):
            file, status = await open_in_thread(lambda: _open(self._files.blob(digest)), self._files.threads)
        try:
            await self._check_before_serving(digest, size, status)
        except BaseException:
            os.close(file)
            raise
        positions = request.range.resolve(size) if request.range else range(size)
        return Content(Descriptor(media_type, digest, size), positions, FileBody(file, positions), "store")

    async def read(self, digest: Digest) -> bytes:
        """The verified bytes of a manifest. Raises `SourceError`."""
        if self._blobs.sizes.get(digest, MANIFEST_BYTES_MAX + 1) > MANIFEST_BYTES_MAX:
            raise NotFoundError(f"no manifest {digest} was pushed to this node")
        with self._reading(digest):
            data = await self._files.run(self._files.blob(digest).read_bytes)
        if not digest.matches(data):
            raise self._damaged(digest)
        return data

    # Finding damage.

    async def scrub(self) -> None:
        """Hash every blob once, slowly."""
        for digest in list(self._blobs.sizes):
            await self._check(digest, SCRUB_BYTES_PER_S)

    async def _check_before_serving(self, digest: Digest, size: int, status: os.stat_result) -> None:
        """Check a blob's size, and hash it if that is due. Raises `NotFoundError` if damage is found before serving.

        A small blob is hashed before it is served, and a large one while it is served. So a client may receive the
        wrong bytes of a large blob. It notices the wrong digest, and its retry is served from another node's copy.
        """
        if status.st_size != size:
            raise self._damaged(digest)
        changed_at, checked_at = self._blobs.hashed.get(digest, (0, 0.0))
        if digest not in self._checking and (
            changed_at != status.st_ctime_ns or checked_at + CHECKED_S < self._clock()
        ):
            self._blobs.note_hashed(digest, status.st_ctime_ns)
            task = self._checking[digest] = asyncio.create_task(self._check(digest))
            task.add_done_callback(lambda _: self._checking.pop(digest))
        if digest in self._checking and size <= VERIFY_FIRST_BYTES_MAX:
            await asyncio.wait([self._checking[digest]])
            if digest not in self._blobs.sizes:
                raise NotFoundError(f"this node no longer has {digest}")

    async def _check(self, digest: Digest, bytes_per_s: int = 0) -> None:
        """Hash a blob, and delete it if it is damaged. `bytes_per_s` limits the rate, unless it is 0."""
        hasher = hashlib.new(digest.algorithm)
        entry_at_start = self._blobs.hashed.get(digest)
        try:
            for start in range(0, self._blobs.sizes.get(digest, 0), HASH_BYTES):
                size = await self._files.run(_hash_part, self._files.blob(digest), start, hasher.update)
                # A small read counts as a tenth of a full one, so that many small files are also read slowly.
                await asyncio.sleep(max(size, HASH_BYTES // 10) / bytes_per_s if bytes_per_s else 0)
        except OSError as error:
            # A missing or unreadable file fails the comparison below. Other errors, such as a lack of memory or
            # descriptors, say nothing about the file.
            if error.errno not in {errno.ENOENT, errno.EIO}:
                return
        # The blob's entry in `hashed` is replaced when a new upload replaces the file, or when a newer check starts. In
        # both cases this result is outdated, and must not delete the blob.
        if hasher.hexdigest() != digest.hex and self._blobs.hashed.get(digest) is entry_at_start:
            self._damaged(digest)

    @contextmanager
    def _reading(self, digest: Digest) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError as error:
            raise self._damaged(digest) from error
        except OSError as error:
            raise UnavailableError(f"the pushed blob {digest} cannot be read: {describe_error(error)}") from error

    def _damaged(self, digest: Digest) -> NotFoundError:
        """Delete a damaged blob and report it to `lost`, so that its images are repaired. Return the error to raise."""
        if digest in self._blobs.sizes:
            log.warning("the pushed blob %s is damaged on this node; it is copied again if another node has it", digest)
            self._blobs.delete(digest)
            self._lost(digest)
        return NotFoundError(f"this node no longer has {digest}")


def _open(path: Path) -> tuple[int, os.stat_result]:
    status = path.stat()
    return os.open(path, os.O_RDONLY | os.O_CLOEXEC), status


def _hash_part(path: Path, start: int, update: Callable[[bytes], None]) -> int:
    with path.open("rb", buffering=0) as file:
        data = os.pread(file.fileno(), HASH_BYTES, start)
    update(data)
    return len(data)
