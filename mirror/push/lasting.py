"""Copies pushed images to this node if it is a *lasting* node: one that the autoscaler leaves alone.

Every lasting node takes every image, because no agent knows which of them are about to be replaced. Each node decides
only for itself that it is lasting, and that does not change which nodes are chosen (`mirror.push.placement`). Agents
with other settings or of earlier releases just see one more holder, so they cannot make a copy move back and forth.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from mirror.core.errors import SourceError
from mirror.push.catalog import Report, State
from mirror.push.files import NoSpaceError
from mirror.push.manifests import InvalidManifestError
from mirror.push.timing import monotonic

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from mirror.core.oci import Digest
    from mirror.push.catalog import Record
    from mirror.push.directory import Directory
    from mirror.push.fetcher import Fetcher
    from mirror.push.placement import Placement
    from mirror.push.reports import Reports
    from mirror.push.timing import Timing

LASTING_PERCENT_MAX: Final = 75
"""How full these copies may make a node. The rest stays free, because a push needs space on the node that gets it."""
_FULL: Final = f"a copy would fill over {LASTING_PERCENT_MAX} % of its space for pushed images"

log = logging.getLogger(__name__)


class LastingCopies:
    """Makes one copy at a time, so that each knows the space that is left, and gossips why it cannot make one.

    `is_paused` returns whether a push needs the space.
    """

    def __init__(
        self, reports: Reports, directory: Directory, fetcher: Fetcher, timing: Timing, is_paused: Callable[[], bool]
    ) -> None:
        self._reports = reports
        self._directory = directory
        self._fetcher = fetcher
        self._timing = timing
        self._is_paused = is_paused
        self._retry_at: dict[Record, float] = {}
        self._reasons: dict[Record, str] = {}
        self._sizes: dict[Record, dict[Digest, int]] = {}  # saves reading the manifests again at each retry

    async def run(self) -> None:
        """Work until cancelled."""
        await self._reports.joined.wait()
        while True:
            await asyncio.sleep(self._timing.members_s)
            if self._retry_at or self._reports.me in self._reports.catalog.lasting:
                await self._copy_missing()

    async def _copy_missing(self) -> None:
        placement, space = self._reports.placement(), None
        missing = [each for each in placement.catalog.winners.values() if self._is_missing(each, placement)]
        for record in self._retry_at.keys() - missing:
            del self._retry_at[record]
            self._sizes.pop(record, None)
            self._report(record, "")
        due = [each for each in missing if self._retry_at.get(each, 0) <= monotonic()]
        # Images without a lasting copy get the space first, and among them the newest, which workloads tend to need.
        for record in sorted(due, key=lambda each: (bool(placement.lasting_holders(each)), -each.version)):
            await asyncio.sleep(0)
            if self._is_paused():
                return
            # `mirror.push.copier` makes the copies for which this node is chosen.
            if not self._is_missing(record, placement) or placement.should_take(self._reports.me, record):
                continue
            space = space or _Space(self._directory)
            if space.fits(self._sizes.get(record, {})):
                await self._copy(record, space)
                placement, space = self._reports.placement(), None
            else:
                self._decline(record, self._directory.files.problem or _FULL)

    def _is_missing(self, record: Record, placement: Placement) -> bool:
        return (
            placement.catalog.find(record.name) == record != self._directory.records.get(record.name)
            and bool(placement.holders(record))
            and placement.should_last_on(self._reports.me, record)
        )

    async def _copy(self, record: Record, space: _Space) -> None:
        sizes: dict[Digest, int] = {}

        def admit(listed: Mapping[Digest, int]) -> None:
            sizes.update(listed)
            if not space.fits(sizes):
                self._sizes[record] = sizes
                raise NoSpaceError(_FULL)

        try:
            with self._directory.blobs.pinned() as pin:
                await self._directory.save(record, await self._fetcher.gather_record(record, pin, admit))
        except (SourceError, InvalidManifestError) as error:
            if record in self._retry_at or isinstance(error, NoSpaceError):
                self._decline(record, str(error))
            else:  # the holders may not know yet that this node has joined
                self._retry_at[record] = 0

    def _decline(self, record: Record, reason: str) -> None:
        self._retry_at[record] = monotonic() + self._timing.decline_s
        if record not in self._reasons and reason not in self._reasons.values():
            log.warning("this lasting node cannot take a copy of %s: %s", record.name, reason)
        self._report(record, reason)

    def _report(self, record: Record, reason: str) -> None:
        self._reasons.pop(record, None)
        if reason:
            self._reasons[record] = reason
        reports = [Report(State.LACKS, self._reports.me, record, reason)] if reason else []
        self._reports.publish(record.name, "lasting", reports)


class _Space:
    """This node's space at one moment. A layer that one of its images already has takes none."""

    def __init__(self, directory: Directory) -> None:
        self._held = directory.needed()
        self._usage = directory.blobs.usage(self._held)

    def fits(self, sizes: Mapping[Digest, int]) -> bool:
        added = sum(size for digest, size in sizes.items() if digest not in self._held)
        return self._usage.percent + 100 * added / max(1, self._usage.capacity) <= LASTING_PERCENT_MAX
