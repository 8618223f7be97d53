"""Keeps prefetch jobs from filling the disk: before a download, and while it runs."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from mirror.core.disk import Disk, DiskGuard, NoSpaceError, Share
from mirror.core.disk_levels import staged_percent_max
from mirror.core.errors import UnavailableError
from mirror.core.threads import in_thread
from mirror.prefetch.disk_usage import percent_used
from mirror.prefetch.layout_puller import LayoutPuller

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection
    from typing import NoReturn

    from mirror.core.oci import Digest
    from mirror.prefetch.arrivals import Arrived
    from mirror.prefetch.job_control import JobControl
    from mirror.prefetch.pullers import Copier, Puller, Stager

DISK_S: Final = 0.1
"""How often the disk is checked during a pull. The checks are needed because the unpacked size of a layer is not known
beforehand.
"""
MAKE_WAY_S_MAX: Final = 10.0
"""How long a job waits for containerd to delete unneeded pins. A running download goes on meanwhile."""


@dataclass(frozen=True, slots=True)
class DiskPolicy:
    """Decides whether a job fits on its puller's disk. `copier` releases pins for it, except for `blobs_of_job`."""

    guard: DiskGuard
    prefetch_percent_max: Callable[[], int]
    blobs_of_job: Callable[[], Awaitable[Collection[Digest]]]
    copier: Copier | None
    restorer: Puller | None
    _making_way: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def check(self, puller: Puller, more_bytes: int = 0, more_inodes: int = 0, disk: Disk | None = None) -> None:
        """Raise `NoSpaceError` if the additional bytes and inodes exceed a limit, even without the unneeded pins."""
        disk = disk or await _measure(puller)
        if puller is self.copier:  # it has freed the exact space, so only other writers can fill the disk
            if self.copier.is_writing:
                self.guard.check(await self._make_way(puller, disk, 100), 0)
            return
        # Long-lived nodes are above this limit. They may restore layers, because pins give way when the disk fills up.
        percent_max = 100 if puller is self.restorer else self.prefetch_percent_max()
        disk = await self._make_way(puller, disk, percent_max, more_bytes)
        if (used := percent_used(disk, more_bytes, more_inodes)) >= percent_max and puller is not self.restorer:
            verb = "would be" if more_bytes or more_inodes else "is"
            raise NoSpaceError(f"the disk {verb} {used:.0f} % full, and prefetch_disk_percent_max is {percent_max}")
        self.guard.check(disk, more_bytes, more_inodes)

    async def check_rest(self, puller: Puller, arrived: Arrived) -> None:
        """Raise `NoSpaceError` unless the rest of an image is likely to fit."""
        disk = await _measure(puller)
        needed = int((arrived.total - arrived.done) * puller.disk_factor)
        if puller is self.restorer:  # the other jobs that containerd writes already allow for this
            needed += disk.preallocated(needed)
        await self.check(puller, needed, disk=disk)

    async def is_too_full_for_staged(self, stager: Stager) -> bool:
        """Whether the staged images must go, even without the unneeded pins."""
        percent_max = staged_percent_max(self.prefetch_percent_max())
        disk = await self._make_way(stager, await _measure(stager), percent_max)
        left = self.guard.available(disk)
        return percent_used(disk) >= percent_max or min(left.bytes, left.inodes) < 0

    async def watch(self, puller: Puller, control: JobControl) -> NoReturn:
        """Raise `NoSpaceError` shortly before the disk, at its current rate of filling, would reach a limit."""
        disk = await _measure(puller)
        while True:
            await asyncio.sleep(DISK_S)
            before = disk
            disk = await _measure(puller)
            # The rate says nothing if another disk has become the fuller one, or if the whole image was admitted.
            if disk.device != before.device or isinstance(puller, LayoutPuller):
                before = disk
            if not control.awaited.is_set():  # if a pod wants the image, stopping would save no space
                size = before.free.bytes - disk.free.bytes
                inodes = before.free.inodes - disk.free.inodes
                # Assume that the next two intervals each use as much space as the last one.
                await self.check(puller, 2 * max(0, size), 2 * max(0, inodes), disk)

    async def _make_way(self, puller: Puller, disk: Disk, percent_max: int, more_bytes: int = 0) -> Disk:
        """Release unneeded pins if that lets `more_bytes` fit. Returns the disk as it is afterwards."""

        def shortage() -> int:
            below_percent = disk.free.bytes - disk.bytes_of(Share(100 - percent_max)) - 1
            return more_bytes - min(below_percent, self.guard.available(disk).bytes)

        if self.copier and shortage() > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(MAKE_WAY_S_MAX), self._making_way:
                    disk = await _measure(puller)
                    blobs = await self.blobs_of_job()
                    # This repeats, because releasing a pin frees nothing if an image has the object too.
                    while shortage() > 0 and await self.copier.make_way(disk, shortage(), blobs):
                        disk = await _measure(puller)
        return disk


async def _measure(puller: Puller) -> Disk:
    try:
        return await in_thread(Disk.of, await puller.directory())
    except OSError as error:
        raise UnavailableError(f"the disk cannot be checked: {error}") from error
