"""The files in `push_dir` and their formats.

    blobs/<algorithm>/<hex>            verified content, as in an OCI image layout
    records/<name's hash>              a record, the digests of its objects and a checksum, as JSON
    replaced/<name's hash>-<version>   the record file of an image whose tag has moved
    extra/<name's hash>                the record file of a lasting node's extra copy
    names                              the newest record of every name in the cluster, the marks, and a checksum
    uploads/                           files that are being written; emptied at the start
    lock-<inode>                       locked by the agent that uses the directory
    draining                           exists after `skvaller drain`

A blob is synced before it is moved into `blobs/`, and a record is written after its blobs. So once a node has written a
record, its copy of the image survives a power cut.

The directory may be on a slow network volume. File calls therefore run in `Files.threads`, which the rest of the agent
does not need.
"""

import errno
import fcntl
import logging
import os
import secrets
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import orjson

from mirror.core import disk
from mirror.core.error_text import describe_error
from mirror.core.errors import SourceError
from mirror.core.oci import Digest
from mirror.core.paths import exists, is_dir
from mirror.core.threads import begin_in_thread
from mirror.push.catalog import MARKS, Record, ReportKind
from mirror.stores.blob_files import names_in

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from concurrent.futures import Executor
    from pathlib import Path

    from mirror.push.catalog import Name

_ALGORITHMS: Final = ("sha256", "sha512")

log = logging.getLogger(__name__)


class NoSpaceError(SourceError):
    """This node or the cluster cannot store the image: it is full, or cannot write to the directory."""


class Stored(NamedTuple):
    """The content of a record's file.

    `objects` has the size of each object, and `manifests` says which are manifests.
    """

    record: Record
    objects: dict[Digest, int]
    manifests: list[Digest]


@dataclass(slots=True)
class Contents:
    """What an agent finds in the directory at its start.

    - `sizes` has the size of each blob.
    - `held`, `replaced` and `extra` are the files in `records/`, `replaced/` and `extra/`.
    - `known` lists all records that the node remembers, including those of which it has no copy.
    - `marks` lists the marks that it remembers (`mirror.push.catalog`).
    """

    sizes: dict[Digest, int] = field(default_factory=dict)
    held: list[Stored] = field(default_factory=list)
    replaced: list[Stored] = field(default_factory=list)
    extra: list[Stored] = field(default_factory=list)
    known: list[Record] = field(default_factory=list)
    marks: list[tuple[ReportKind, Record]] = field(default_factory=list)
    is_draining: bool = False


class Files:
    """The directory at `path`. File calls run in `threads`, or in the event loop's default executor if that is None."""

    def __init__(self, path: Path, threads: Executor | None) -> None:
        self.path = path
        self.threads = threads
        self.problem = ""
        """Why the directory cannot be written, or "". A later `open` may clear it."""
        self._lock: int | None = None
        self._is_read = False

    async def open(self) -> Contents | None:
        """Create and lock the directory.

        A failure is not raised, but recorded in `problem`, and the call may be repeated. The contents are returned only
        once, by the first call that can read them, even if it cannot write. Other calls return None.
        """
        problem = ""
        contents = None
        try:
            await self.run(self._prepare)
        except BlockingIOError:
            # If two agents shared the directory, its files would count as two copies, and each agent would delete the
            # other's blobs.
            self.problem = "another agent uses the same push_dir"
            return None
        except OSError as error:
            problem = cannot_write(error)
        if not self._is_read:
            try:
                contents = await self.run(self._scan)
                self._is_read = True
            except OSError as error:
                problem = problem or f"push_dir cannot be read: {describe_error(error, with_file=False)}"
        self.problem = problem
        return contents

    def close(self) -> None:
        """Let another agent use the directory."""
        if self._lock is not None:
            os.close(self._lock)
        self._lock = None
        self.problem = "the agent is shutting down"

    async def run[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Run `work(*arguments)`, which makes file calls, in a thread. Raises `OSError`."""
        return await begin_in_thread(self.threads, partial(work, *arguments))

    async def change[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Run `work(*arguments)`, which writes files, in a thread.

        Raises `NoSpaceError` instead of `OSError`, and also if `problem` is set.
        """
        if self.problem:
            raise NoSpaceError(self.problem)
        try:
            return await self.run(work, *arguments)
        except OSError as error:
            raise NoSpaceError(cannot_write(error)) from error

    async def delete(self, file: Path) -> None:
        """Delete a file if possible. Otherwise the agent finds it again at its next start."""
        with suppress(OSError):
            await self.run(file.unlink)

    def blob(self, digest: Digest) -> Path:
        """The file of a blob."""
        return self.path / "blobs" / digest.algorithm / digest.hex

    def record(self, name: Name, folder: str = "records") -> Path:
        """The file of a name's record."""
        return self.path / folder / Digest.of(str(name).encode()).hex

    def replaced(self, record: Record) -> Path:
        """The file of a replaced record."""
        return self.path / "replaced" / f"{self.record(record.name).name}-{record.version}"

    def temporary(self) -> Path:
        """Return a new, unique path in `uploads/`."""
        return self.path / "uploads" / secrets.token_hex(16)

    # The methods below block. They write small files without checking the disk guard's reserve, because a removal has
    # to work on a full node.

    def write_record(self, stored: Stored, file: Path) -> None:
        """Write a record. Several threads may do so, each for another file."""
        record, sizes, manifests = stored
        for algorithm in {digest.algorithm for digest in sizes}:
            _sync(self.path / "blobs" / algorithm)
        objects = {str(digest): size for digest, size in sizes.items()}
        document = {"record": record.to_json(), "objects": objects, "manifests": sorted(map(str, manifests))}
        _seal(document, _unverifiable, self.temporary(), file)

    def write_names(self, records: list[Record], marks: list[tuple[ReportKind, Record]]) -> None:
        """Write what the node remembers of the whole cluster."""
        document = {
            "records": [each.to_json() for each in records],
            "marks": [[mark.value, record.to_json()] for mark, record in marks],
        }
        _seal(document, dict, self.path / "names.new", self.path / "names")

    def write_draining(self, is_draining: bool) -> None:
        """Create or delete the file `draining`."""
        if is_draining:
            (self.path / "draining").touch()
        else:
            (self.path / "draining").unlink(missing_ok=True)

    def _prepare(self) -> None:
        """Create and lock the directory, and empty `uploads/`.

        Raises `BlockingIOError` if another agent has the lock, and other `OSError`s.
        """
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self._lock is None:
            # The lock is a file, because NFS cannot lock a directory. Its name contains the directory's inode, so that
            # a hard-linked copy of the directory does not share the lock.
            file = self.path / f"lock-{self.path.stat().st_ino}"
            self._lock = os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno not in {errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP}:  # a file system without locks
                raise
        for name in ("uploads", "records", "replaced", "extra", "blobs", *(f"blobs/{each}" for each in _ALGORITHMS)):
            (self.path / name).mkdir(mode=0o700, exist_ok=True)
        for leftover in (self.path / "uploads").iterdir():
            leftover.unlink()

    def _scan(self) -> Contents:
        blobs = [each for each in (self.path / "blobs" / name for name in _ALGORITHMS) if is_dir(each)]
        digests = [Digest(each.name, name) for each in blobs for name in names_in(each)]
        found = Contents({digest: self.blob(digest).stat().st_size for digest in digests})
        found.is_draining = exists(self.path / "draining")
        with _ignored_if_damaged(self.path / "names"), suppress(FileNotFoundError):
            document = _unsealed(self.path / "names", dict)[0]
            marks = {each.value: each for each in MARKS}
            found.known = [Record.from_json(each) for each in document["records"]]
            listed = document.get("marks", ())
            found.marks = [(marks[mark], Record.from_json(record)) for mark, record in listed if mark in marks]
        for file in sorted([*self.path.glob("records/*"), *self.path.glob("replaced/*"), *self.path.glob("extra/*")]):
            with _ignored_if_damaged(file):
                document, has_checksum = _unsealed(file, _unverifiable)
                stored = _read_record(document)
                if file == self.replaced(stored.record):
                    found.replaced.append(stored)
                elif file == self.record(stored.record.name, "extra"):
                    found.extra.append(stored)
                elif file == self.record(stored.record.name):
                    found.held.append(stored)
                    found.known.append(stored.record)
                    if not has_checksum:
                        # Only 0.2.0 wrote records without a checksum, and `SHARED` marks that release's images.
                        found.marks.append((ReportKind.SHARED, stored.record))
        return found


def cannot_write(error: OSError) -> str:
    """Describe a disk error in a text that can be gossiped as the reason for declining a copy."""
    if isinstance(error, disk.NoSpaceError):
        return f"push_dir has {error}"
    return f"push_dir cannot be written: {describe_error(error, with_file=False)}"


def _seal(document: dict[str, Any], covered: Callable[[Any], object], temporary: Path, file: Path) -> None:
    """Write a document as JSON with a checksum, so that a power cut leaves the old file or the new one.

    `covered` picks the part of the document that the checksum covers. Pass `dict` for all of it.
    """
    try:
        temporary.write_bytes(orjson.dumps(document | {"checksum": str(Digest.of(orjson.dumps(covered(document))))}))
        _sync(temporary)
        temporary.replace(file)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    _sync(file.parent)


def _unsealed(file: Path, covered: Callable[[Any], object]) -> tuple[Any, bool]:
    """Read and verify a file that `_seal` wrote.

    Return the document, and whether it had a checksum. Only the files of 0.2.0 have none.
    """
    document = orjson.loads(file.read_bytes())
    checksum = document.pop("checksum", None)
    if checksum is not None and checksum != str(Digest.of(orjson.dumps(covered(document)))):
        raise ValueError("its checksum is wrong")
    return document, checksum is not None


def _unverifiable(document: Any) -> object:
    """Return the fields of a record file that only its checksum can verify.

    The other fields are verified in other ways: the image's name by the file's name, and the digests by the blobs.
    """
    # The record's first four fields are the three parts of the name, and the digest (`Record.to_json`).
    return document["record"][4:], list(document["objects"].values())


def _read_record(document: Any) -> Stored:
    record = Record.from_json(document["record"])
    objects = {Digest.parse(digest): size for digest, size in document["objects"].items()}
    if record.expires_at and not objects:
        # Version 0.2.0 marked an expired image by a record without objects. It trusted a single clock, which may have
        # been wrong. So read this as a removal, but keep its version: if another node still has the image, that node's
        # record wins the tie.
        record = Record(record.name, None, pushed_at=record.expires_at, version=record.version)
    manifests = [Digest.parse(digest) for digest in document["manifests"]]
    if any(digest is not None and digest not in objects for digest in (record.digest, *manifests)):
        raise ValueError("it does not list its manifests")
    return Stored(record, objects, manifests)


@contextmanager
def _ignored_if_damaged(file: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        log.warning("%s cannot be read as a record of pushed images, and is ignored: %s", file, error)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
