"""This node's copies of pushed images, on disk.

    blobs/<algorithm>/<hex>     verified content, as in an OCI image layout
    records/<hash of the name>  a record and the digests of its objects, as JSON
    uploads/                    files that are being written; emptied at the start

A blob is synced before it gets its name, and a record after its blobs, so a confirmed image survives a power cut. A
blob stays while a record needs it, or for a limited time: until its manifest arrives, or until pulls of a replaced
image have ended. Only such blobs are deleted early to free space, never those of an image.

The bookkeeping changes on the event loop only. Threads read, write and sync.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import secrets
from collections import Counter
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

import orjson

from mirror.content.source import Content, FileBody
from mirror.content.threads import in_thread
from mirror.error_words import in_words
from mirror.errors import CorruptError, NotFoundError, SourceError, UnavailableError
from mirror.oci import MANIFEST_BYTES_MAX, OCTET_STREAM, Descriptor, Digest, Kind, manifest_media_type
from mirror.push.catalog import Record
from mirror.stores.blob_files import names_in, open_in_thread

if TYPE_CHECKING:
    from collections.abc import AsyncIterable, Callable, Iterable, Iterator, Mapping
    from pathlib import Path

    from mirror.content.source import Request
    from mirror.push.catalog import Name

UPLOADED_S: Final = 3600.0
"""How long a blob waits for a manifest that lists it."""
UPLOADED_S_MIN: Final = 300.0
"""The same when the directory is full."""
REPLACED_S: Final = 600.0
"""How long the blobs of a replaced image stay, for pulls that have begun."""
BLOBS_MAX: Final = 20_000
"""Each blob is a gossip key, and a node has 65,536 keys for these and its store."""
WRITE_BYTES: Final = 2 * 1024 * 1024
"""How much is hashed and written at a time. An upload has at most two such batches in memory."""
_ALGORITHMS: Final = ("sha256", "sha512")

log = logging.getLogger(__name__)


class NoSpaceError(SourceError):
    """This node cannot store more. Nothing was changed."""


class Directory:
    """The directory at `path`, with at most `bytes_max` bytes of blobs and uploads.

    `changed` is called with an object and whether it is now here. Call `load` first.
    """

    def __init__(
        self, path: Path, bytes_max: int, clock: Callable[[], float], changed: Callable[[Digest, Kind, bool], None]
    ) -> None:
        self.bytes_max = bytes_max
        self.bytes = 0
        self.sizes: dict[Digest, int] = {}
        self.manifests: set[Digest] = set()
        """The blobs that are served as manifests: all that they list was pushed too."""
        self.records: dict[Name, Record] = {}
        self._path = path
        self._clock = clock
        self._changed = changed
        self._objects: dict[Name, tuple[Digest, ...]] = {}
        self._users: Counter[Digest] = Counter()  # records, and copies that are being made
        self._uploaded: dict[Digest, float] = {}  # until when each is kept
        self._replaced: dict[Digest, float] = {}
        self._writing = asyncio.Lock()
        self._deleting: set[asyncio.Future[None]] = set()

    async def load(self) -> None:
        """Create or read the directory. Raises `OSError`."""
        sizes, stored = await in_thread(self._scan)
        for digest, size in sizes.items():
            self.bytes += size
            self._add(digest, size)
        for record, objects, manifests in stored:
            if all(sizes.get(digest) == size for digest, size in objects.items()):
                self._remember(record, tuple(objects))
                self.approve(manifests)
                continue
            log.warning("this node's copy of %s is incomplete; it is copied again if another node has it", record.name)
            for digest in [each for each, size in objects.items() if self.sizes.get(each, size) != size]:
                self._delete(digest)

    # Reading: a `Source`, by digest.

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object. Raises `SourceError`."""
        content = await self.open(request)
        await content.body.aclose()
        return content.descriptor

    async def open(self, request: Request) -> Content:
        """Open an object. Raises `SourceError`."""
        digest, media_type = request.digest, OCTET_STREAM
        if request.kind is Kind.MANIFEST:
            media_type = (manifest_media_type(await self.read(digest)) or "") if digest in self.manifests else ""
        if not media_type or digest not in self.sizes:
            raise NotFoundError(f"{digest} was not pushed to this node")
        size = self.sizes[digest]
        with self._reading(digest):
            file, _ = await open_in_thread(lambda: (os.open(self._file(digest), os.O_RDONLY | os.O_CLOEXEC), None))
        if os.fstat(file).st_size != size:
            os.close(file)
            raise self._damaged(digest)
        positions = request.range.resolve(size) if request.range else range(size)
        return Content(Descriptor(media_type, digest, size), positions, FileBody(file, positions), "store")

    async def read(self, digest: Digest) -> bytes:
        """The verified bytes of a manifest. Raises `SourceError`."""
        if self.sizes.get(digest, MANIFEST_BYTES_MAX + 1) > MANIFEST_BYTES_MAX:
            raise NotFoundError(f"no manifest {digest} was pushed to this node")
        with self._reading(digest):
            data = await in_thread(self._file(digest).read_bytes)
        if not digest.matches(data):
            raise self._damaged(digest)
        return data

    # Blobs.

    def begin(self, algorithm: str = "sha256") -> Upload:
        """Start a blob. It is hashed with `algorithm` on its way, and read again if its digest has another."""
        return Upload(self, self._temporary(), algorithm)

    def reserve(self, size: int) -> None:
        """Count more bytes against the limit, or fewer if `size` is negative. Raises `NoSpaceError`."""
        if size > 0:
            self.require(size)
        self.bytes += size

    def require(self, size: int) -> None:
        """Make sure that `size` more bytes fit. Raises `NoSpaceError`."""
        if self.bytes + size > self.bytes_max or len(self.sizes) >= BLOBS_MAX:
            self._replaced.clear()
            recent = self._clock() + UPLOADED_S - UPLOADED_S_MIN
            self._uploaded = {digest: until for digest, until in self._uploaded.items() if until > recent}
            self.sweep()
        if self.bytes + size > self.bytes_max:
            used, limit = self.bytes / 1e6, self.bytes_max / 1e6
            raise NoSpaceError(f"{used:.0f} of {limit:.0f} MB (push_bytes_max) are in use, and the image does not fit")
        if len(self.sizes) >= BLOBS_MAX:
            raise NoSpaceError(f"it has {BLOBS_MAX} pushed blobs, which is the limit")

    def adopt(self, file: Path, digest: Digest, size: int) -> None:
        """Take a verified and synced upload, whose bytes are reserved. Raises `OSError`."""
        if digest in self.sizes:  # the old file may be damaged, so it is replaced
            with suppress(OSError):  # with a second name, a thread frees its blocks and not the event loop
                (old := self._temporary()).hardlink_to(self._file(digest))
                self.discard(old)
        file.replace(self._file(digest))
        self.bytes -= self.sizes.get(digest, 0)
        self._add(digest, size)

    def discard(self, file: Path, writing: asyncio.Future[None] | None = None) -> asyncio.Future[None]:
        """Delete a temporary file in the background, once `writing` has ended."""
        deleting = asyncio.ensure_future(_remove(file, writing))
        self._deleting.add(deleting)
        deleting.add_done_callback(self._deleting.discard)
        return deleting

    def approve(self, manifests: Iterable[Digest]) -> None:
        """Serve these blobs as manifests from now on."""
        for digest in manifests:
            if digest in self.sizes:
                self.manifests.add(digest)
                self._changed(digest, Kind.MANIFEST, True)

    def touch(self, digest: Digest) -> None:
        """Keep a blob that is here for a manifest that is still to come."""
        if digest in self.sizes:
            self._uploaded[digest] = self._clock() + UPLOADED_S

    def release(self, digest: Digest) -> None:
        """Keep a blob only as long as an image needs it."""
        self._uploaded.pop(digest, None)
        self._replaced.pop(digest, None)
        self.sweep()

    def is_used(self, digest: Digest) -> bool:
        """Whether an image on this node needs the blob."""
        return self._users[digest] > 0

    @contextmanager
    def pinned(self) -> Iterator[Callable[[Digest], None]]:
        """Yields a function that keeps a blob, whether it is here yet or not, until the context ends."""
        pins: list[Digest] = []

        def pin(digest: Digest) -> None:
            pins.append(digest)
            self._users[digest] += 1

        try:
            yield pin
        finally:
            self._users -= Counter(pins)
            self.sweep()

    def sweep(self) -> None:
        """Delete the blobs that nothing needs any more."""
        now = self._clock()
        for digest in [each for each in self.sizes if not self._users[each]]:
            if max(self._uploaded.get(digest, now), self._replaced.get(digest, now)) <= now:
                self._delete(digest)

    # Records.

    async def save(self, record: Record, objects: Iterable[Digest]) -> None:
        """Write a record, whose objects are here and pinned, unless a newer one is here.

        Raises `NoSpaceError`, and `NotFoundError` if an object was found damaged in the meantime.
        """
        async with self._writing:
            sizes = self._sizes_of(objects)
            known = self.records.get(record.name)
            if known is None or known.order <= record.order:
                with _disk_errors():
                    await in_thread(self._write, record, sizes, sizes.keys() & self.manifests)
                self._forget(record.name, REPLACED_S if sizes else 0)
                self._remember(record, tuple(self._sizes_of(sizes)))  # one may have gone during the write
        self.sweep()

    async def drop(self, record: Record, *, replaced: bool) -> None:
        """Delete a record. The blobs of a `replaced` image stay for a while. Raises `NoSpaceError`."""
        async with self._writing:
            if self.records.get(record.name) == record:
                with _disk_errors():
                    await in_thread(self._record_file(record.name).unlink, missing_ok=True)
                self._forget(record.name, REPLACED_S if replaced else 0)
        self.sweep()

    def has_objects(self, name: Name) -> bool:
        """Whether blobs are kept for the record of a name."""
        return bool(self._objects.get(name))

    def _sizes_of(self, objects: Iterable[Digest]) -> dict[Digest, int]:
        try:
            return {digest: self.sizes[digest] for digest in objects}
        except KeyError as error:
            raise NotFoundError(f"{error.args[0]} was damaged on this node; push it again") from None

    def _remember(self, record: Record, objects: tuple[Digest, ...]) -> None:
        self.records[record.name], self._objects[record.name] = record, objects
        self._users.update(objects)
        for digest in objects:
            self._uploaded.pop(digest, None)
            self._replaced.pop(digest, None)

    def _forget(self, name: Name, kept_s: float) -> None:
        self.records.pop(name, None)
        objects = self._objects.pop(name, ())
        self._users -= Counter(objects)
        self._replaced.update({digest: self._clock() + kept_s for digest in objects if digest in self.sizes})

    def _add(self, digest: Digest, size: int) -> None:
        self.sizes[digest] = size
        self.touch(digest)
        self._changed(digest, Kind.BLOB, True)

    def _delete(self, digest: Digest) -> None:
        self.bytes -= self.sizes.pop(digest)
        self._uploaded.pop(digest, None)
        self._replaced.pop(digest, None)
        self.manifests.discard(digest)
        for kind in Kind:
            self._changed(digest, kind, False)
        with suppress(OSError):  # renamed first, because the same blob may be pushed again while a thread deletes it
            self.discard(self._file(digest).replace(self._temporary()))

    def _temporary(self) -> Path:
        return self._path / "uploads" / secrets.token_hex(16)

    @contextmanager
    def _reading(self, digest: Digest) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError as error:
            raise self._damaged(digest) from error
        except OSError as error:
            raise UnavailableError(f"the pushed blob {digest} cannot be read: {in_words(error)}") from error

    def _damaged(self, digest: Digest) -> NotFoundError:
        """Give up a blob and the copies that need it, so that they are repaired."""
        if digest in self.sizes:
            log.warning("the pushed blob %s is damaged on this node; it is copied again if another node has it", digest)
            self._delete(digest)
            for name in [name for name, objects in self._objects.items() if digest in objects]:
                self._forget(name, UPLOADED_S)
        return NotFoundError(f"this node no longer has {digest}")

    # These block.

    def _scan(self) -> tuple[dict[Digest, int], list[tuple[Record, dict[Digest, int], list[Digest]]]]:
        self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name in ("uploads", "records", "blobs", *(f"blobs/{algorithm}" for algorithm in _ALGORITHMS)):
            (self._path / name).mkdir(mode=0o700, exist_ok=True)
        for leftover in (self._path / "uploads").iterdir():
            leftover.unlink()
        digests = [Digest(each, name) for each in _ALGORITHMS for name in names_in(self._path / "blobs" / each)]
        stored = []
        for file in (self._path / "records").iterdir():
            try:
                document = orjson.loads(file.read_bytes())
                objects = {Digest.parse(digest): size for digest, size in document["objects"].items()}
                manifests = [Digest.parse(digest) for digest in document["manifests"]]
                record = Record.from_json(document["record"])
            except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
                log.warning("%s is not the record of a pushed image, and is ignored: %s", file, error)
                continue
            if file == self._record_file(record.name):
                stored.append((record, objects, manifests))
        return {digest: self._file(digest).stat().st_size for digest in digests}, stored

    def _write(self, record: Record, sizes: Mapping[Digest, int], manifests: Iterable[Digest]) -> None:
        for algorithm in {digest.algorithm for digest in sizes}:
            _sync(self._path / "blobs" / algorithm)
        objects = {str(digest): size for digest, size in sizes.items()}
        document = {"record": record.to_json(), "objects": objects, "manifests": sorted(map(str, manifests))}
        temporary = self._path / "uploads" / "record"
        temporary.write_bytes(orjson.dumps(document))
        _sync(temporary)
        temporary.replace(self._record_file(record.name))
        _sync(self._path / "records")

    def _file(self, digest: Digest) -> Path:
        return self._path / "blobs" / digest.algorithm / digest.hex

    def _record_file(self, name: Name) -> Path:
        return self._path / "records" / Digest.of(str(name).encode()).hex


class Upload:
    """A blob on its way into the directory. It ends with `commit` or `abort`; `abort` after `commit` does nothing."""

    def __init__(self, directory: Directory, file: Path, algorithm: str) -> None:
        self.size = 0
        self._directory = directory
        self._file = file
        self._hash = hashlib.new(algorithm)
        self._writing: asyncio.Future[None] | None = None
        self._ended = False

    async def append(self, chunks: AsyncIterable[bytes]) -> None:
        """Add bytes. A thread writes one batch while the next arrives. Raises `NoSpaceError`; then `abort`."""
        batch: list[bytes] = []
        size = 0
        async for chunk in chunks:
            batch.append(chunk)
            size += len(chunk)
            if size >= WRITE_BYTES:
                await self._start(batch, size)
                batch, size = [], 0
        await self._start(batch, size)
        await self._written()

    async def commit(self, digest: Digest) -> None:
        """Keep the blob. Raises `CorruptError` if it has another digest, and `NoSpaceError`; then `abort`."""
        with _disk_errors():
            actual = await in_thread(self._finish, digest.algorithm)
            if actual != digest:
                raise CorruptError(f"the {self.size} bytes that arrived have the digest {actual}, not {digest}")
            self._directory.adopt(self._file, digest, self.size)
        self._ended = True

    async def abort(self) -> None:
        """Delete what was written, even if the caller is cancelled meanwhile."""
        if not self._ended:
            self._ended = True
            self._directory.reserve(-self.size)
            await asyncio.shield(self._directory.discard(self._file, self._writing))

    async def _start(self, batch: list[bytes], size: int) -> None:
        await self._written()
        self._directory.reserve(size)
        self.size += size
        self._writing = asyncio.ensure_future(in_thread(self._write, batch))

    async def _written(self) -> None:
        if self._writing is not None:
            with _disk_errors():
                await asyncio.shield(self._writing)

    def _write(self, batch: list[bytes]) -> None:
        with self._file.open("ab") as file:
            start = file.tell()
            for chunk in batch:
                self._hash.update(chunk)
                file.write(chunk)
            file.flush()
            # Starts writing to the disk now, so that the sync at the end has little left to do.
            os.posix_fadvise(file.fileno(), start, 0, os.POSIX_FADV_DONTNEED)

    def _finish(self, algorithm: str) -> Digest:
        with self._file.open("rb") as file:  # it must not create the file again after an `abort`
            os.fsync(file.fileno())
            hashed = self._hash if self._hash.name == algorithm else hashlib.file_digest(file, algorithm)
        return Digest(algorithm, hashed.hexdigest())


@contextmanager
def _disk_errors() -> Iterator[None]:
    """Turn a failure of the disk into `NoSpaceError`."""
    try:
        yield
    except OSError as error:
        raise NoSpaceError(f"push_dir cannot be written: {in_words(error, with_file=False)}") from error


async def _remove(file: Path, writing: asyncio.Future[None] | None) -> None:
    """Delete a file in a thread. What cannot be deleted now is deleted at the next start."""
    if writing is not None:
        with suppress(OSError):
            await writing
    with suppress(OSError):
        await in_thread(file.unlink, missing_ok=True)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
