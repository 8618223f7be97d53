"""The pushed images that this node holds on disk.

Each record in `records` *pins* the blobs of its image, so that they are not deleted. A *spare* blob has no pin, and
stays for a limited time unless the node needs its space.

An image that loses its tag is not deleted at once. It stays in `replaced` for `REPLACED_S`, or until the node needs the
space. `mirror.push.collector` may end that period early or give the image a new record. The period is not measured with
the wall clock, so it begins again when the agent restarts.
"""

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from mirror.core.errors import NotFoundError
from mirror.core.oci import Tag
from mirror.push.blobs import UPLOADED_S, Blobs
from mirror.push.catalog import REPLACED_S
from mirror.push.files import Contents, NoSpaceError, Stored
from mirror.push.reader import Reader
from mirror.push.upload import Upload

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from mirror.core.disk import DiskGuard
    from mirror.core.oci import Digest, Kind
    from mirror.push.catalog import Name, Record, ReportKind, Usage
    from mirror.push.files import Files

log = logging.getLogger(__name__)


class Directory:
    """This node's copies. The arguments are those of `Blobs`. Call `load` first, and `close` last."""

    def __init__(
        self,
        files: Files,
        bytes_max: int,
        clock: Callable[[], float],
        changed: Callable[[Digest, Kind, bool], None],
        guard: DiskGuard,
    ) -> None:
        self.files = files
        self.blobs = Blobs(files, bytes_max, clock, changed, guard)
        self.reader = Reader(files, self.blobs, clock, self._lose)
        self.records: dict[Name, Record] = {}
        self.broken: dict[Name, Record] = {}
        """The records that are on the disk but lack one of their blobs."""
        self.replaced: dict[Record, float] = {}
        """The images that have lost their tag, and until when each stays."""
        self.removed: set[Record] = set()
        """The images in `replaced` whose tag was removed rather than moved. They stay only until the collector reviews
        them.
        """
        self.extra: dict[Name, Stored] = {}
        """The extra copies of a lasting node (`mirror.push.lasting`). They pin their blobs too."""
        self.needed_percent = 0
        """How full a lasting node is with its own copies and all needed images."""
        self.is_draining = False
        """Whether the node is being drained, and so hands its copies over to other nodes."""
        self._clock = clock
        self._stored: dict[Record, Stored] = {}
        self._watchers: list[Callable[[Name], None]] = []
        self._locks: WeakValueDictionary[Name | None, asyncio.Lock] = WeakValueDictionary()

    def watch(self, watcher: Callable[[Name], None]) -> None:
        """Register a function that is called with each name that changes in `records`, `replaced` or `extra`."""
        self._watchers.append(watcher)

    async def load(self) -> Contents:
        """Create or read the directory, and return its contents.

        Once it has been read, later calls return empty contents. A failure sets `files.problem`.
        """
        found = await self.files.open()
        if found is None:
            return Contents()
        self.is_draining = found.is_draining
        for digest, size in found.sizes.items():
            self.blobs.add(digest, size)
        for stored in found.held:
            record = stored.record
            if self._is_complete(stored):
                self._hold(stored)
                self._notify(record.name)
                continue
            log.warning("this node's copy of %s is incomplete; it is copied again if another node has it", record.name)
            self.broken[record.name] = record
            # Delete the blobs whose files have the wrong size. The others are kept for the repair.
            for digest in [each for each, size in stored.objects.items() if self.blobs.sizes.get(each, size) != size]:
                self.blobs.delete(digest)
        for stored in found.replaced:
            if self._is_complete(stored) and stored.record not in self._stored:
                self.blobs.release(stored.objects)
                self._retain(stored)
                self._notify(stored.record.name)
            else:
                await self.files.delete(self.files.replaced(stored.record))
        for stored in found.extra:
            if self._is_complete(stored):
                self._hold_extra(stored)
                found.known.append(stored.record)
            else:
                await self.files.delete(self.files.record(stored.record.name, "extra"))
        await self.blobs.measure()
        return found

    def close(self) -> None:
        """Let another agent use the directory."""
        self.reader.close()
        self.files.close()

    def begin(self, algorithm: str = "sha256") -> Upload:
        """Start the upload of a blob.

        The bytes are hashed with `algorithm` as they arrive. If the blob's digest turns out to use another algorithm,
        the file is read and hashed again.
        """
        return Upload(self.files, self.blobs, algorithm)

    def objects(self, record: Record) -> Collection[Digest]:
        """Return the objects of a current or replaced record on this node. The result is empty for any other record."""
        return self._stored[record].objects.keys() if record in self._stored else ()

    def manifests(self, record: Record) -> Collection[Digest]:
        """Return the manifests of a current or replaced record on this node.

        For any other record, return only the digest that the record itself names.
        """
        if record in self._stored:
            return self._stored[record].manifests
        return [record.digest] if record.digest else []

    def usage(self) -> Usage:
        """How full the node is, counting only the blobs of its current images."""
        return self.blobs.usage(self.needed())

    def needed(self) -> dict[Digest, int]:
        """The sizes of the blobs of this node's current images."""
        needed: dict[Digest, int] = {}
        for record, stored in self._stored.items():
            if stored.objects and record not in self.replaced:
                needed |= stored.objects
        return needed

    async def save(self, record: Record, objects: Iterable[Digest]) -> None:
        """Write a record, unless this node already has it or a newer one. The `objects` must be here and pinned.

        Raises `NoSpaceError`, and `NotFoundError` if an object was found damaged in the meantime.
        """
        async with self._writing(record.name):
            sizes = self._sizes_of(objects)
            known = self.records.get(record.name)
            if known is None or known.order < record.order:
                stored = Stored(record, sizes, sorted(sizes.keys() & self.blobs.manifests))
                await self._write_replaced(record)
                await self.files.change(self.files.write_record, stored, self.files.record(record.name))
                self._supersede(record)
                try:
                    # An object may have been found damaged during the write. `_sizes_of` then raises, and the record
                    # stays in `broken`. Otherwise `_hold` moves it to `records`.
                    self.broken[record.name] = record
                    self._sizes_of(sizes)
                    self._hold(stored)
                finally:
                    self._notify(record.name)
        self._sweep_blobs()

    async def drop(self, record: Record, winner: Record, *, at_once: bool = False) -> None:
        """Delete this node's copy of `record`. Raises `NoSpaceError`.

        `winner` is the name's current record. Usually it supersedes `record`. It is `record` itself if the copy is
        dropped because enough other nodes have one.

        The blobs stay as spare ones for `REPLACED_S`, because the next build usually needs most of them. With
        `at_once`, or if `winner` is a tombstone, this method gives them no such time. But an image that loses its tag
        moves to `replaced` in any case, and its blobs stay spare while it is there.
        """
        async with self._writing(record.name):
            if record in {self.records.get(record.name), self.broken.get(record.name)}:
                await self._write_replaced(winner)
                await self.files.change(self.files.record(record.name).unlink, True)
                self.blobs.keep_spare(self.objects(record), 0 if at_once or winner.digest is None else REPLACED_S)
                self._supersede(winner)
                self._notify(record.name)
        self._sweep_blobs()

    def has_extra(self, record: Record) -> bool:
        """Whether this node has an extra copy of an image."""
        return record.name in self.extra and self.extra[record.name].record == record

    async def save_extra(self, record: Record, objects: Collection[Digest]) -> None:
        """Like `save`, but for an extra copy. The name must have none."""
        await self.blobs.settled()  # an earlier file may still be about to be deleted
        stored = Stored(record, self._sizes_of(objects), sorted(self.blobs.manifests.intersection(objects)))
        await self.files.change(self.files.write_record, stored, self.files.record(record.name, "extra"))
        self._sizes_of(objects)
        self._hold_extra(stored)

    def drop_extra(self, record: Record, *, at_once: bool = False) -> None:
        """Delete an extra copy, if there is one. Its blobs stay as spare ones for `REPLACED_S`, unless `at_once`."""
        if self.has_extra(record):
            objects = self.extra.pop(record.name).objects
            self.blobs.in_background(self.files.delete(self.files.record(record.name, "extra")))
            self.blobs.unpin(objects)
            self.blobs.keep_spare(objects, 0 if at_once else REPLACED_S)
            self._notify(record.name)
            self._sweep_blobs()

    def discard(self, record: Record) -> None:
        """Delete a replaced image before its period is over."""
        if self.replaced.pop(record, None) is not None:
            if record not in self.removed:
                self.blobs.in_background(self.files.delete(self.files.replaced(record)))
            self.removed.discard(record)
            self.blobs.keep_spare(self._stored.pop(record).objects, 0)
            self._notify(record.name)
            self._sweep_blobs()

    def sweep(self) -> None:
        """Delete unused blobs, and the replaced images that have expired or lost blobs to free space."""
        for record, until in list(self.replaced.items()):
            if until <= self._clock() or not self._is_complete(self._stored[record]):
                self.discard(record)
        self.blobs.sweep()

    async def save_names(self, records: list[Record], marks: list[tuple[ReportKind, Record]]) -> None:
        """Write the newest record of every name to disk for the next start. Raises `NoSpaceError`.

        The `marks` are written too: facts that every node remembers while an image exists (`mirror.push.catalog`).
        """
        async with self._writing(None):
            await self.files.change(self.files.write_names, records, marks)

    async def set_draining(self, is_draining: bool) -> None:
        """Set `is_draining`. If the directory can be written, the value also survives a restart."""
        self.is_draining = is_draining
        with suppress(NoSpaceError):
            await self.files.change(self.files.write_draining, is_draining)

    def _writing(self, name: Name | None) -> asyncio.Lock:
        """Return the lock for a name's record file, or for the `names` file if `name` is None.

        Different files are written concurrently, so that the disk can combine their syncs.
        """
        return self._locks.setdefault(name, asyncio.Lock())

    def _untagged_by(self, winner: Record) -> Stored | None:
        """Return the image on this node that loses its tag to `winner`, if there is one."""
        held = self.records.get(winner.name)
        if held is None or held.digest in {None, winner.digest} or not isinstance(held.name.reference, Tag):
            return None
        return self._stored[held]

    async def _write_replaced(self, winner: Record) -> None:
        if winner.digest is not None and (stored := self._untagged_by(winner)):
            with suppress(NoSpaceError):  # the image then stays only until the next start
                await self.files.change(self.files.write_record, stored, self.files.replaced(stored.record))

    def _supersede(self, winner: Record) -> None:
        """Release this node's record of the winner's name. An image that thereby loses its tag moves to `replaced`."""
        untagged = self._untagged_by(winner)
        self._forget(winner.name)
        if untagged:
            self._retain(untagged)
            if winner.digest is None:
                self.removed.add(untagged.record)

    def _hold(self, stored: Stored) -> None:
        """Enter a complete copy in `records`. From now on, the record's pins keep its blobs."""
        record = stored.record
        self.records[record.name] = record
        self._stored[record] = stored
        self.broken.pop(record.name, None)
        self.replaced.pop(record, None)
        self.blobs.pin(stored.objects)
        self.blobs.release(stored.objects)
        self.blobs.approve(stored.manifests)

    def _hold_extra(self, stored: Stored) -> None:
        self.extra[stored.record.name] = stored
        self.blobs.pin(stored.objects)
        self.blobs.release(stored.objects)
        self.blobs.approve(stored.manifests)
        self._notify(stored.record.name)

    def _retain(self, stored: Stored) -> None:
        """Enter an image in `replaced`. Its blobs are spare, so the node can delete them if it needs the space."""
        self.replaced[stored.record] = self._clock() + REPLACED_S
        self._stored[stored.record] = stored
        self.blobs.keep_spare(stored.objects, REPLACED_S)
        self.blobs.approve(stored.manifests)

    def _forget(self, name: Name) -> None:
        self.broken.pop(name, None)
        if record := self.records.pop(name, None):
            self.blobs.unpin(self._stored.pop(record).objects)

    def _lose(self, digest: Digest) -> None:
        """Mark the copies that need a damaged blob as broken. Their other blobs are kept for the repair."""
        for record in [each for each in self.records.values() if digest in self.objects(each)]:
            self.blobs.keep_spare(self.objects(record), UPLOADED_S)
            self._forget(record.name)
            self.broken[record.name] = record
            self._notify(record.name)
        for record in [each.record for each in self.extra.values() if digest in each.objects]:
            self.drop_extra(record)

    def _sweep_blobs(self) -> None:
        """Delete unused blobs.

        Deleting an image makes its blobs due for deletion, even those that it shares with an image in `replaced`. So
        the blobs of each replaced image first get the rest of that image's time back.
        """
        for record, until in self.replaced.items():
            self.blobs.keep_spare(self.objects(record), until - self._clock())
        self.blobs.sweep()

    def _is_complete(self, stored: Stored) -> bool:
        return stored.objects.items() <= self.blobs.sizes.items()

    def _notify(self, name: Name) -> None:
        for watcher in self._watchers:
            watcher(name)

    def _sizes_of(self, objects: Iterable[Digest]) -> dict[Digest, int]:
        try:
            return {digest: self.blobs.sizes[digest] for digest in objects}
        except KeyError as error:
            raise NotFoundError(f"{error.args[0]} was damaged on this node; push it again") from None
