"""A containerd content directory: opening what is in it, and following what comes and goes.

    <directory>/blobs/<algorithm>/<hex>     complete, verified content, renamed into place, never written again
    <directory>/ingest/...                  downloads under way; see `mirror.stores.containerd.ingests`

inotify tells of single files (IN_MOVED_TO, IN_DELETE). Whatever makes its picture doubtful (a directory that
comes or goes, a queue that overflowed, a quiet `rescan_interval_s`) is answered in one way: watch anew, list
everything, tell the difference. Watches are set before the listing, so nothing falls between the two. Where
inotify is not to be had, listing again and again takes its place.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import struct
import time
from contextlib import AsyncExitStack, contextmanager, nullcontext, suppress
from fcntl import ioctl
from itertools import chain
from termios import FIONREAD
from typing import TYPE_CHECKING, Final, NamedTuple

from asyncinotify import Inotify, Mask

from mirror.compat import released
from mirror.core.errors import NotFoundError, UnavailableError
from mirror.core.oci import Digest
from mirror.core.threads import in_thread, in_thread_or_here
from mirror.stores import ContentAdded, ContentRemoved
from mirror.stores.blob_files import (
    closed_on_failure,
    digest_of,
    latest_last,
    names_in,
    open_in_thread,
    without_collections,
)
from mirror.stores.referring import find_referring
from mirror.stores.whole_files import is_fault_of_file, is_whole

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterator
    from pathlib import Path

    from asyncinotify import Event

    from mirror.stores import StoreEvent

ALGORITHMS: Final = ("sha256", "sha512")

POLL_INTERVAL_S: Final = 1.0
"""How often the directory is listed while it cannot be watched. A listing of 10,000 files takes about 10 ms."""

RESTART_PAUSE_S: Final = 0.02
"""The least time between two listings, however fast directories come and go."""

BATCH_EVENTS_MAX: Final = 4096
"""Changes told at once; the kernel queues 16,384 by default."""

DATED_MIN: Final = 32_768
"""So many new objects are told with the latest last, since not all may fit into the cluster's index. To find out when
each of them came takes some microseconds."""

SETTLED_NS: Final = 1_000_000_000
"""A directory's time moves in steps of the kernel's clock, and two changes may fall into one."""

_CREATED = Mask.CREATE
_ARRIVED = Mask.MOVED_TO
_WRITTEN = Mask.CLOSE_WRITE
_LEFT = Mask.DELETE | Mask.MOVED_FROM
_DIRECTORY_ITSELF = Mask.DELETE_SELF | Mask.MOVE_SELF
_DOUBTFUL = _DIRECTORY_ITSELF | Mask.Q_OVERFLOW | Mask.IGNORED | Mask.UNMOUNT | Mask.ISDIR

_log = logging.getLogger(__name__)


class ContentDirectory:
    """The content of one containerd. Objects may vanish at any time; one that is open stays readable."""

    def __init__(self, path: Path, rescan_interval_s: float) -> None:
        self._path = path
        self._rescan_interval_s = rescan_interval_s
        self._warned = ""
        self._listed: dict[str, int] | None = None
        self.sizes: dict[Digest, int] = {}
        """How many bytes objects have, as far as that is certain: containerd verifies what it commits."""
        self._spoilt: dict[Digest, _State] = {}  # files that are not whole, as they were when that was found
        self._doubted: dict[Digest, asyncio.Task[None]] = {}
        self._quiet: asyncio.Timeout | None = None
        self._withdrew = False
        self._watched: _Watched | None = None

    @property
    def path(self) -> Path:
        """The directory that holds `blobs`."""
        return self._path

    def move(self, path: Path) -> None:
        """Read another directory from now on; `changes` reports the difference."""
        self._path, self._listed = path, None
        self._list_again()

    def lacks(self, digest: Digest) -> bool:
        """Whether it is known without a look at the disk that an object is not here: it was not told of, and the kernel
        has nothing more to tell."""
        watched = self._watched
        return watched is not None and digest not in watched.told and digest not in self._spoilt and watched.heard_all()

    def has(self, digest: Digest) -> bool:
        """Whether it is known in the same way that it is here."""
        watched = self._watched
        return watched is not None and digest in watched.told and digest not in self._spoilt and watched.heard_all()

    async def status(self, digest: Digest) -> os.stat_result:
        """An object's size and the time of its commit (`st_mtime`). Raises `NotFoundError`, `UnavailableError`."""
        self._refuse_lacking(digest)
        with _failures_told(digest):
            return await in_thread(os.stat, self.file(digest))

    async def size(self, digest: Digest) -> int:
        """The size of an object in bytes. Raises `NotFoundError`, `UnavailableError`."""
        return (await self.status(digest)).st_size

    missing_bytes = released.Method("pins.missing_bytes")

    async def read(self, digest: Digest, bytes_max: int) -> bytes:
        """A small object, whole. Raises `NotFoundError` (also when it is larger), `UnavailableError`."""

        def read() -> bytes:
            with self.file(digest).open("rb") as file:
                return file.read(bytes_max + 1)

        self._refuse_lacking(digest)
        with _failures_told(digest):
            data = await in_thread(read)
        if len(data) > bytes_max:
            raise NotFoundError(f"{digest} is larger than {bytes_max} bytes")
        return data

    async def referring(self, subject: Digest) -> dict[Digest, bytes]:
        """The manifests here that refer to another one."""
        return await in_thread(find_referring, self._path / "blobs", subject)

    async def open(self, digest: Digest) -> tuple[int, int]:
        """A file descriptor, which is the caller's to close, and the size. Raises as `size` does."""

        def open_file() -> tuple[int, int]:
            descriptor = os.open(self.file(digest), os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
            with closed_on_failure(descriptor):
                return descriptor, os.fstat(descriptor).st_size

        if digest in self._spoilt:
            raise NotFoundError(f"containerd's file of {digest} is not whole")
        self._refuse_lacking(digest)
        with _failures_told(digest):
            try:
                return await open_in_thread(open_file)
            except OSError as error:
                if is_fault_of_file(error):
                    self.doubt(digest)
                raise

    open_at_hand = released.Method("cached_objects.open_at_hand")
    read_at_hand = released.Method("cached_objects.read_at_hand")

    def _refuse_lacking(self, digest: Digest) -> None:
        if self.lacks(digest):
            raise NotFoundError(f"containerd does not have {digest}")

    def doubt(self, digest: Digest) -> None:
        """A file could not be read, or may be too short: read all of it, and withdraw it if that is so."""
        if digest not in self._doubted:
            task = self._doubted[digest] = asyncio.create_task(self._inspect(digest))
            task.add_done_callback(lambda _: self._doubted.pop(digest))

    def withdraw(self, digest: Digest, reason: str, state: _State | None = None) -> None:
        """Take an object for gone until its file, looked at in this `state`, changes and then has the right bytes."""
        if digest in self._spoilt:
            return
        try:
            self._spoilt[digest] = state or _state(self.file(digest))
        except OSError:
            return  # it is gone, which is told anyway
        _log.warning(
            "containerd's file of %s is damaged, so this node does not serve it: %s. Remove it with "
            "`ctr --namespace k8s.io content rm %s`, and pull its image again",
            digest,
            reason,
            digest,
        )
        self._list_again()

    def _list_again(self) -> None:
        self._withdrew = True
        if self._quiet is not None and not self._quiet.expired():
            self._quiet.reschedule(0)

    async def _inspect(self, digest: Digest) -> None:
        file = self.file(digest)
        try:
            state = await in_thread(_state, file)
            if await in_thread(is_whole, file, digest):
                self.sizes[digest] = state.size
            else:
                self.withdraw(digest, "it cannot be read, or has other bytes", state)
        except FileNotFoundError:
            return  # it is gone, which is told anyway; one that comes now is another
        except OSError as error:
            _log.warning("containerd's file of %s could not be read, and cannot be looked at now: %s", digest, error)

    async def changes(self) -> AsyncGenerator[list[StoreEvent], None]:
        """The whole listing (maybe empty), then every change. Never ends, and never raises."""
        told: set[Digest] = set()
        self._listed = None
        first = True
        while True:
            async with AsyncExitStack() as stack:
                inotify, trouble = self._watch(stack)
                try:
                    batch = await self._rescan(told)
                except OSError as error:
                    inotify, batch, trouble = None, [], _advice(error)
                self._warn(trouble)
                if batch or first:
                    yield batch
                    first = False
                doubtful = inotify is None
                stack.callback(setattr, self, "_watched", None)
                while inotify is not None and not doubtful:
                    self._watched = _Watched(inotify.fd, told)
                    batch, doubtful = await self._next_changes(inotify, told)
                    if doubtful:
                        self._watched = None
                    if batch:
                        yield batch
            await asyncio.sleep(POLL_INTERVAL_S if inotify is None else RESTART_PAUSE_S)

    def file(self, digest: Digest) -> Path:
        """Where an object is, if it is here."""
        return self._path / "blobs" / digest.algorithm / digest.hex

    def _watch(self, stack: AsyncExitStack) -> tuple[Inotify | None, str]:
        """Watch every directory that exists, outermost first; None and the reason when that is not possible."""
        mask = _CREATED | _ARRIVED | _LEFT | _DIRECTORY_ITSELF
        blobs = self._path / "blobs"
        try:
            inotify = Inotify(cache_size=256, sync_timeout=0)
            stack.push_async_callback(in_thread_or_here, inotify.close)  # the kernel takes 5 to 20 ms
            nearest = next(path for path in (self._path, *self._path.parents) if path.exists())
            inotify.add_watch(nearest, mask)  # raises if it went just now; the rest may come and go
            for directory in (*reversed(self._path.parents), self._path, blobs):
                if directory.is_relative_to(nearest):
                    with suppress(FileNotFoundError):  # the directory above it will tell when it comes
                        inotify.add_watch(directory, mask)
            for algorithm in ALGORITHMS:
                with suppress(FileNotFoundError):
                    inotify.add_watch(blobs / algorithm, _ARRIVED | _WRITTEN | _LEFT | _DIRECTORY_ITSELF)
        except OSError as error:
            return None, _advice(error)
        if nearest in {self._path, self._path.parent}:
            # containerd 1.7 and later make it when they pull their first image; until then only their root is there.
            return inotify, ""
        return inotify, f"{self._path.parent} does not exist (yet); is it mounted where the agent runs?"

    async def _rescan(self, told: set[Digest]) -> list[StoreEvent]:
        """List everything, bring `told` up to date, and return the difference. Raises `OSError`."""
        return await in_thread(self._difference, told)

    def _difference(self, told: set[Digest]) -> list[StoreEvent]:
        """The same. Blocks, for a second and more when there are very many objects."""
        changed_at = self._changed_at()
        if changed_at == self._listed and changed_at is not None and not self._spoilt:
            return []
        self._listed = changed_at
        listed = self._listing()
        spoilt = {digest for digest in self._spoilt.copy() if digest.hex in listed[digest.algorithm]}
        spoilt = {digest for digest in spoilt if not self._is_mended(digest)}
        gone = sorted(digest for digest in told if digest.hex not in listed[digest.algorithm] or digest in spoilt)
        told.difference_update(gone)
        known = {digest.hex for digest in chain(told, spoilt)}
        names = [(algorithm, name) for algorithm, found in listed.items() for name in found - known]
        batch: list[StoreEvent] = [ContentRemoved(digest) for digest in gone]
        with without_collections() if len(names) >= DATED_MIN else nullcontext():
            new = [Digest(*name) for name in names]
            ordered = sorted(new, key=str) if len(new) < DATED_MIN else latest_last(self._path / "blobs", new)
            batch += map(ContentAdded, ordered)
            told.update(new)
        return batch

    def _changed_at(self) -> dict[str, int] | None:
        """When something last came to or went from each directory; None when that is too fresh to tell of the next."""
        changed_at = {}
        for algorithm in ALGORITHMS:
            with suppress(FileNotFoundError, NotADirectoryError):
                changed_at[algorithm] = (self._path / "blobs" / algorithm).stat().st_mtime_ns
        settled_ns = time.time_ns() - SETTLED_NS
        return changed_at if all(at < settled_ns for at in changed_at.values()) else None

    def _listing(self) -> dict[str, set[str]]:
        return {algorithm: names_in(self._path / "blobs" / algorithm) for algorithm in ALGORITHMS}

    def _is_mended(self, digest: Digest) -> bool:
        """Whether a file that was not whole was changed, and is now."""
        file, before = self.file(digest), self._spoilt[digest]
        with suppress(OSError):
            state = _state(file)
            if state != before and is_whole(file, digest):
                del self._spoilt[digest]
                self.sizes[digest] = state.size
                return True
            self._spoilt[digest] = state
        return False

    async def _next_changes(self, inotify: Inotify, told: set[Digest]) -> tuple[list[StoreEvent], bool]:
        """Wait for changes; returns them, and whether the picture became doubtful."""
        batch: list[StoreEvent] = []
        if self._withdrew:
            self._withdrew = False
            return batch, True  # the next listing tells that it is gone
        try:
            async with asyncio.timeout(self._rescan_interval_s) as self._quiet:
                event: Event | None = await inotify.get()
        except TimeoutError:
            return batch, True
        finally:
            self._quiet = None
        while event is not None:
            if event.mask & _DOUBTFUL:
                return batch, True
            path = event.path
            digest = digest_of(path.parent.name, path.name) if path is not None else None
            if digest is not None and event.mask & _WRITTEN:  # in place, as containerd never does
                if digest in self._spoilt:
                    return batch, True
                self.doubt(digest)
            elif digest is not None and event.mask & _ARRIVED and digest not in told:
                self._spoilt.pop(digest, None)
                with suppress(OSError):
                    self.sizes[digest] = self.file(digest).stat().st_size
                told.add(digest)
                batch.append(ContentAdded(digest))
            elif digest is not None and event.mask & _LEFT and digest in told:
                told.remove(digest)
                self.sizes.pop(digest, None)
                batch.append(ContentRemoved(digest))
            event = inotify.sync_get() if len(batch) < BATCH_EVENTS_MAX else None
        return batch, False

    def _warn(self, trouble: str) -> None:
        """Say once what is wrong (nothing, when it is empty); the same again only after a change."""
        if trouble and trouble != self._warned:
            _log.warning("containerd's content: %s", trouble)
        self._warned = trouble


def _advice(error: OSError) -> str:
    """What is wrong, and what helps."""
    if error.errno in {errno.ENOSPC, errno.EMFILE, errno.ENFILE}:
        return (
            f"no inotify watch or file descriptor is left ({error}), so it is listed every {POLL_INTERVAL_S:g} s; "
            "raise fs.inotify.max_user_watches, fs.inotify.max_user_instances or the limit of open files"
        )
    if error.errno in {errno.EACCES, errno.EPERM}:
        return f"no permission ({error}); run the agent as a user who may read it"
    return str(error)


_NO_BYTES: Final = struct.pack("i", 0)


class _Watched(NamedTuple):
    """What was told, and the descriptor on which the kernel tells of changes."""

    events: int
    told: set[Digest]

    def heard_all(self) -> bool:
        """Whether the kernel has nothing more to tell."""
        return ioctl(self.events, FIONREAD, _NO_BYTES) == _NO_BYTES


class _State(NamedTuple):
    """What tells that a file was changed."""

    inode: int
    size: int
    changed_ns: int


def _state(file: Path) -> _State:
    status = file.stat()
    return _State(status.st_ino, status.st_size, status.st_mtime_ns)


@contextmanager
def _failures_told(digest: Digest) -> Iterator[None]:
    try:
        yield
    except (FileNotFoundError, NotADirectoryError) as error:
        raise NotFoundError(f"containerd does not have {digest}") from error
    except OSError as error:
        raise UnavailableError(f"containerd's {digest} cannot be read: {error}") from error
