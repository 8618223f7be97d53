"""The files of an OCI image layout directory: what is asked of the disk, and nothing remembered.

Every method here blocks, so the store calls them in threads. Files are completed in a directory of our own
beside `blobs/` and renamed into place: whoever lists `blobs/` never sees half a blob.

Nothing is synced to the disk at a commit. A layout is a cache: what a power cut takes is fetched again. What a
power cut can leave behind is a complete name on incomplete bytes, and only for what was written in the last
half minute or so, because the kernel writes back older pages by itself. So `scan` hashes just those files, and
only when the machine was started since.

Nobody but the agent's user reads the directory: whose images these are a file system cannot ask. A store of an earlier
release is closed when it is opened.

Source: OCI image-spec 1.1, image-layout.md.
"""

from __future__ import annotations

import itertools
import logging
import os
import stat
import time
from codecs import BOM_UTF8
from contextlib import suppress
from functools import partial
from io import FileIO
from typing import TYPE_CHECKING, Final, NamedTuple

import orjson

from mirror.compat import released
from mirror.core.content.incoming_file import IncomingFile
from mirror.core.content.socket_to_file import NoRoomError
from mirror.core.error_text import in_words
from mirror.core.errors import CorruptError
from mirror.core.oci import (
    MANIFEST_BYTES_MAX,
    OCTET_STREAM,
    Descriptor,
    Digest,
    Kind,
    manifest_media_type,
)
from mirror.stores.blob_files import closed_on_failure, digest_of
from mirror.stores.layout_index import BrokenIndexError, LayoutIndex
from mirror.stores.origins import note_origins, read_origins
from mirror.stores.whole_files import has_noted_size, is_whole, note_size

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

    from mirror.core.oci import Repository
else:
    __getattr__ = released.names_of(__name__)

INDEX_BYTES_MAX: Final = 32 * 1024 * 1024
"""A larger index.json is taken for broken."""

UNSAFE_AGE_S: Final = 120
"""How long bytes may stay in memory only: four times the kernel's default (`vm.dirty_expire_centisecs`)."""

USE_NOTED_S: Final = 60.0
"""How exactly the time of a blob's last use is noted: each note may have to wait for the disk."""

OTHERS: Final = 0o077
"""What a mode lets anybody do but the owner."""

LAYOUT_VERSION: Final = "1.0.0"

_ALGORITHMS: Final = ("sha256", "sha512")
_log = logging.getLogger(__name__)


class LayoutError(OSError):
    """The directory cannot be used as an image layout. Nothing was changed."""


class FoundBlob(NamedTuple):
    """A blob's file: when it was last used and written (seconds of Unix time), its digest and size in bytes."""

    used: float
    written: float
    digest: Digest
    size: int


class LayoutFiles:
    """The directory at `path`. One process at a time may write to it through this class."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._root = str(path)
        self.index = path / "index.json"
        self.blobs = [path / "blobs" / algorithm for algorithm in _ALGORITHMS]
        self._unfinished = path / ".skvaller-unfinished"
        self._numbers = itertools.count()

    def prepare(self) -> None:
        """Make the directory a layout if it is none, and remove what a crash left. Raises `LayoutError`.

        A disk that is full keeps nobody from reading: then the file that marks a layout is written at another start.
        """
        marker = self.path / "oci-layout"
        version = LAYOUT_VERSION
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            for directory in (self.path, self.path / "blobs", *self.blobs, self._unfinished):
                directory.mkdir(mode=0o700, exist_ok=True)
                _close_to_others(directory)
            for leftover in self._unfinished.iterdir():
                leftover.unlink()
            if marker.exists() and marker.stat().st_size:
                version = orjson.loads(marker.read_bytes().removeprefix(BOM_UTF8)).get("imageLayoutVersion")
            else:
                self._mark(marker)
            for file in (marker, self.index):
                if file.exists():
                    _close_to_others(file)
        except (OSError, orjson.JSONDecodeError, AttributeError) as error:
            reason = in_words(error, with_file=False)
            raise LayoutError(f"{self.path} cannot be used as an image layout: {reason}") from error
        if version != LAYOUT_VERSION:
            raise LayoutError(f"{marker}: version {version!r} is not {LAYOUT_VERSION}")

    def _mark(self, marker: Path) -> None:
        try:
            marker.touch(0o600)
            marker.write_bytes(orjson.dumps({"imageLayoutVersion": LAYOUT_VERSION}))
        except OSError as error:
            _log.warning("cannot write %s: %s", marker, error)

    def listing(self) -> list[FoundBlob]:
        """Every blob, the least recently used first; what else lies there is left out with a warning."""
        found: list[FoundBlob] = []
        for directory in self.blobs:
            for entry in os.scandir(directory):
                digest = digest_of(directory.name, entry.name)
                if digest is None or not entry.is_file(follow_symlinks=False):
                    _log.warning("%s is not a blob and is ignored", entry.path)
                    continue
                with suppress(FileNotFoundError):  # it went meanwhile
                    status = entry.stat(follow_symlinks=False)
                    if status.st_mode & OTHERS:
                        _close_to_others(entry.path)
                    used = max(status.st_atime, status.st_mtime)
                    found.append(FoundBlob(used, status.st_mtime, digest, status.st_size))
        return sorted(found)

    def scan(self) -> list[FoundBlob]:
        """The listing without what a power cut may have spoilt; for the start."""
        found = self.listing()
        started = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
        last = max((blob.written for blob in found if blob.written < started), default=0.0)
        return [
            blob
            for blob in found
            if (has_noted_size(self._place(blob.digest), blob.size) and not last - UNSAFE_AGE_S <= blob.written <= last)
            or self.verify(blob.digest)
        ]

    def size(self, digest: Digest) -> int | None:
        """The size in bytes of the blob's file, or None when there is none."""
        try:
            status = self.file(digest).lstat()
        except FileNotFoundError:
            return None
        return status.st_size if stat.S_ISREG(status.st_mode) else None

    def verify(self, digest: Digest) -> bool:
        """Whether the blob's file has the bytes that its name promises; a warning when it has not."""
        file = self.file(digest)
        try:
            good = is_whole(file, digest)
        except OSError:
            return False
        if not good:
            _log.warning("%s does not match its digest and is ignored", file)
        return good

    def open(self, digest: Digest, kind: Kind) -> tuple[int, Descriptor] | None:
        """Open a blob and describe it; None when it is not there or is not of this kind. Raises `OSError`.

        The caller owns the file descriptor. The time of its last use is noted in the file, where a restart
        finds it. Blocks.
        """
        try:
            descriptor = os.open(self.file(digest), os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
        except FileNotFoundError:
            return None
        with closed_on_failure(descriptor):
            status = os.fstat(descriptor)
            media_type: str | None = OCTET_STREAM
            if kind is Kind.MANIFEST:
                small = status.st_size <= MANIFEST_BYTES_MAX
                media_type = manifest_media_type(os.pread(descriptor, status.st_size, 0)) if small else None
            if media_type is not None:
                _note_use(descriptor, status)
                return descriptor, Descriptor(media_type, digest, status.st_size)
        os.close(descriptor)
        return None

    open_cached = released.Method("cached_objects.open_in_layout")

    def describe_manifest(self, digest: Digest) -> Descriptor | None:
        """The descriptor of a manifest, its media type read from its bytes; None when it cannot be read."""
        try:
            opened = self.open(digest, Kind.MANIFEST)
        except OSError as error:
            _log.warning("cannot read %s: %s", self.file(digest), error)
            return None
        if opened is None:
            return None
        os.close(opened[0])
        return opened[1]

    def remove(self, digests: Iterable[Digest]) -> None:
        """Delete blobs. Whoever has one open reads on."""
        for digest in digests:
            try:
                self.file(digest).unlink(missing_ok=True)
            except OSError as error:
                _log.warning("cannot remove %s: %s", self.file(digest), error)

    def read_index(self) -> LayoutIndex:
        """The index as it is now; the empty one when there is no file. Raises `BrokenIndexError` and `OSError`."""
        try:
            if self.index.stat().st_size > INDEX_BYTES_MAX:
                raise BrokenIndexError(f"it has more than {INDEX_BYTES_MAX} bytes")
            return LayoutIndex.parse(self.index.read_bytes())
        except FileNotFoundError:
            return LayoutIndex.empty()

    def edit_index(self, change: Callable[[LayoutIndex], LayoutIndex]) -> LayoutIndex:
        """Read the index, change it, replace the file at once; the index as it is now. Raises `OSError`.

        A broken file is renamed, never overwritten: it may be all that is left of somebody's work.
        """
        try:
            before = self.read_index()
        except BrokenIndexError as error:
            aside = self.index.with_name(f"index.json.broken-{time.time_ns()}")
            self.index.rename(aside)
            _log.error("%s is broken (%s); it was renamed to %s", self.index, error, aside)
            before = LayoutIndex.empty()
        after = change(before)
        if after != before or not self.index.exists():
            temporary = self._temporary()
            try:
                temporary.touch(0o600)
                temporary.write_bytes(after.encode())
                temporary.replace(self.index)
            except OSError:
                temporary.unlink(missing_ok=True)
                raise
        return after

    def begin(self, digest: Digest, bytes_max: int, origin: Repository) -> PartialBlob:
        """A blob that is to come from a repository. Does not block: its file is made by the first write."""
        return PartialBlob(digest, bytes_max, self._temporary(), self.file(digest), origin)

    def origins(self, digest: Digest) -> frozenset[Repository]:
        """The repositories that a blob is known to belong to."""
        return read_origins(self.file(digest))

    def file(self, digest: Digest) -> Path:
        """Where the blob of a digest is, or would be."""
        return self.path / "blobs" / digest.algorithm / digest.hex

    def _place(self, digest: Digest) -> str:
        """The same as a text, which costs a tenth."""
        return f"{self._root}/blobs/{digest.algorithm}/{digest.hex}"

    def _temporary(self) -> Path:
        return self._unfinished / str(next(self._numbers))


class PartialBlob:
    """A blob on its way to the disk, hashed as it comes. What goes wrong is logged once and ends it quietly.

    The methods may be called from different threads: a caller that is cancelled while a write runs in a thread
    gives the file up from another one.
    """

    def __init__(self, digest: Digest, bytes_max: int, temporary: Path, target: Path, origin: Repository) -> None:
        self.digest = digest
        self._origin = origin
        self._bytes_max = bytes_max
        self._temporary = temporary
        self._target = target
        self._file = IncomingFile(
            lambda: FileIO(temporary, "x+", opener=partial(os.open, mode=0o600)), digest, self._limit
        )
        self._given_up = False

    @property
    def written(self) -> int:
        """How many bytes are there; see `mirror.core.content.incoming_file`."""
        return self._file.written

    def write(self, chunks: Sequence[bytes]) -> bool:
        """Add bytes; whether it did, which it does no more once the blob was given up."""
        try:
            self._file.write(chunks)
        except NoRoomError as error:
            self._give_up(str(error))
            return False
        return True

    def write_from(self, connection: socket.socket, wanted: int) -> int:
        """Add what has come on a connection; see `mirror.stores.Ingest`."""
        try:
            return self._file.write_from(connection, wanted)
        except NoRoomError as error:
            self._give_up(str(error))
            raise

    def put(self, chunk: bytes, position: int) -> None:
        """Write bytes beyond what is written; see `mirror.stores.Ingest`."""
        try:
            self._file.put(chunk, position)
        except NoRoomError as error:
            self._give_up(str(error))
            raise

    def put_from(self, connection: socket.socket, wanted: int, position: int) -> int:
        """The same with what has come on a connection."""
        try:
            return self._file.put_from(connection, wanted, position)
        except NoRoomError as error:
            self._give_up(str(error))
            raise

    def extend(self, stop: int) -> bool:
        """What was put there counts as written; False when it cannot be read."""
        try:
            self._file.extend(stop)
        except OSError as error:
            self._give_up(str(error))
            return False
        return True

    def reader(self) -> int:
        """A descriptor on what was written, the caller's to close; after a `write` that succeeded."""
        return self._file.reader()

    def keep(self) -> int | None:
        """Move the blob to its place, if its bytes are right; raises `CorruptError` when they are not.

        Returns its size in bytes, or None when it is not kept.
        """
        digest = self._file.finish()
        if not digest:
            return None
        if digest != self.digest.hex:
            self._give_up("its bytes do not have this digest")
            raise CorruptError(f"the bytes are not {self.digest}")
        try:
            note_origins(self._temporary, read_origins(self._target) | {self._origin})
            note_size(self._temporary, self._file.written)
            self._temporary.replace(self._target)
        except OSError as error:
            self._give_up(str(error))
            return None
        return self._file.written

    def drop(self) -> None:
        """Give the blob up and free its space; does nothing after `keep`."""
        self._file.finish()
        self._temporary.unlink(missing_ok=True)

    def _limit(self, _file: int, _start: int, stop: int) -> None:
        if stop > self._bytes_max:
            raise NoRoomError(f"it is larger than the store's limit of {self._bytes_max} bytes")

    def _give_up(self, reason: str) -> None:
        if not self._given_up:
            self._given_up = True
            _log.warning("%s is not kept: %s", self.digest, reason)
            self.drop()


def _close_to_others(path: Path | str) -> None:
    """But for a directory that all users share, such as /tmp: in it the store's own directories are closed."""
    try:
        mode = stat.S_IMODE(os.stat(path).st_mode)  # noqa: PTH116 - a path or a text
        if mode & OTHERS and not mode & stat.S_ISVTX:
            os.chmod(path, mode & ~OTHERS)  # noqa: PTH101
    except OSError as error:
        _log.warning("%s cannot be closed to other users of this machine: %s", path, error)


def _note_use(descriptor: int, status: os.stat_result) -> None:
    """Set the time of last access, which most file systems are mounted not to do at every read."""
    if time.time() - status.st_atime < USE_NOTED_S:
        return
    try:
        os.utime(descriptor, ns=(time.time_ns(), status.st_mtime_ns))
    except PermissionError:
        return  # another user's file: its age stays what it was
