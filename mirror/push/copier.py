"""Copies the pushed images that this node should hold, and gossips the reason if it cannot.

To copy a record, this node downloads its objects and saves the record. For an offer, it only downloads the objects, and
then reports that it is *ready*. If it cannot make a copy, it *declines*, so that another node takes over. A *repair* is
a copy that is not part of a running push, for example one that replaces a lost copy.
"""

import asyncio
import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.core.errors import SourceError
from mirror.push.catalog import Name, Record, Report, ReportKind
from mirror.push.expiry import clock_problem
from mirror.push.files import NoSpaceError
from mirror.push.manifests import InvalidManifestError
from mirror.push.space_claims import CLAIM, REPAIR

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.push.directory import Directory
    from mirror.push.fetcher import Fetcher
    from mirror.push.reports import Reports
    from mirror.push.timing import Timing

REPAIRS_AT_ONCE: Final = 4
"""The maximum number of repairs that this node runs at a time. The copies for a push are not limited, because a client
is waiting for them.
"""
SILENT_RETRIES: Final = 2
"""How many times a failed download is retried before the node reports that it declines. The first attempts can fail
because other members do not yet know a node that has just joined. A node that lacks space declines at once.
"""
RETRIES_PER_S_MAX: Final = 10
"""The approximate maximum rate of retries, over all images. It matters on a full node that has declined many images."""

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Copy:
    """This node's attempts to take a copy of a record or an offer.

    - `declined` is the reason why this node declines, or "".
    - `is_ready` says that the objects of an offer have arrived.
    - `is_saving` says that a record is being written to disk, or has been written.
    """

    task: asyncio.Task[None] | None = None
    declined: str = ""
    is_ready: bool = False
    is_saving: bool = False


class Copier:
    """One task for each record or offer that this node copies. `now` returns Unix time."""

    def __init__(
        self, reports: Reports, directory: Directory, fetcher: Fetcher, timing: Timing, now: Callable[[], float]
    ) -> None:
        self._reports = reports
        self._directory = directory
        self._fetcher = fetcher
        self._timing = timing
        self._now = now
        self._copies: dict[Name, dict[Record, _Copy]] = {}
        self._repairs = asyncio.Semaphore(REPAIRS_AT_ONCE)

    def copy_only(self, name: Name, wanted: list[Record], offers: list[Record], tasks: asyncio.TaskGroup) -> None:
        """Start copying the `wanted` records and offers of a name, and drop the copies that are no longer needed.

        `offers` are all current offers for the name, wanted or not. A copy that is not wanted any more is kept in three
        cases:

        - Its record is being written to disk.
        - It is downloading an image that a wanted record has too, and has not been declined.
        - It has made this node ready for an offer that is still among `offers`. The node then keeps reporting that.
        """
        copies = self._copies.pop(name, {})
        wanted_digests = {each.digest for each in wanted}
        offered_digests = {each.digest for each in copies if not each.version}
        for record, copy in list(copies.items()):
            assert copy.task is not None
            if copy.task.done():
                stays = copy.is_ready and record in offers
            else:
                # A download also continues if another wanted record has its digest. For example, an offer is replaced
                # by its committed record, which needs the same objects.
                stays = copy.is_saving or record in wanted or (record.digest in wanted_digests and not copy.declined)
            if not stays:
                del copies[record]
                copy.task.cancel()
        for record in wanted:
            if record not in copies:
                copy = copies[record] = _Copy()
                # A client waits for an offer, and for the record that commits an offer that this node has copied.
                is_awaited = not record.version or record.digest in offered_digests
                copy.task = tasks.create_task(self._copy(record, copy, is_awaited=is_awaited))
        if copies:
            self._copies[name] = copies
        self._publish(name)

    def _publish(self, name: Name) -> None:
        reports = [
            Report(ReportKind.READY if copy.is_ready else ReportKind.DECLINES, self._reports.me, record, copy.declined)
            for record, copy in self._copies.get(name, {}).items()
            if copy.is_ready or copy.declined
        ]
        self._reports.publish(name, "copies", reports)

    async def _copy(self, record: Record, copy: _Copy, *, is_awaited: bool) -> None:
        """Try to make the copy until that works or the task is cancelled. Attempts continue after this node has
        declined.

        The exception is an offer that is declined because of a wrong clock, which is not tried at all. `is_awaited`
        means that a client waits for the copy.
        """
        if not record.version and (problem := clock_problem(record, self._now())):
            self._decline(record, copy, problem)
            await asyncio.Event().wait()  # until cancelled: `copy_only` would drop the report of a finished task
        failures = 0
        if not is_awaited:
            CLAIM.set(REPAIR)
        while True:
            try:
                # Only repairs wait for their turn. Tombstones and awaited copies get a new semaphore, which never
                # blocks.
                async with asyncio.Semaphore() if is_awaited or record.digest is None else self._repairs:
                    await self._take(record, copy)
                break
            except (SourceError, InvalidManifestError) as error:
                copy.is_saving = False
                failures += 1
                if not copy.declined and (failures > SILENT_RETRIES or isinstance(error, NoSpaceError)):
                    self._decline(record, copy, str(error))
            self._reports.catalog.touch(record.name)
            longest_s = max(self._timing.decline_s, len(self._copies) / RETRIES_PER_S_MAX)
            await asyncio.sleep(min(self._timing.retry_s * 2 ** min(failures - 1, 12), longest_s))
        copy.declined = ""
        self._reports.catalog.touch(record.name)
        self._publish(record.name)

    def _decline(self, record: Record, copy: _Copy, reason: str) -> None:
        log.warning("this node cannot take a copy of %s: %s", record.name, reason)
        copy.declined = reason
        self._publish(record.name)

    async def _take(self, record: Record, copy: _Copy) -> None:
        """Make one attempt: fetch the objects, and then save the record or, for an offer, become ready."""
        if self._directory.files.problem:
            raise NoSpaceError(self._directory.files.problem)
        with self._directory.blobs.pinned() as pin:
            objects = await self._fetcher.gather_record(record, pin, admit=None)
            if record.version:
                copy.is_saving = True  # from here on it is not cancelled: a thread would go on writing
                await self._directory.save(record, objects)
            else:
                copy.is_ready = True
                for digest in objects:
                    self._directory.blobs.touch(digest)
