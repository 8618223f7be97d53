"""Pins: keeping content that containerd would throw away, such as layers that are unpacked.

With `discard_unpacked_layers`, as many operators set it, containerd drops a layer some 200 ms after its image is
there, and the node could serve nothing. Garbage collection spares what a *lease* holds. So every object that
arrives is put into one lease of each namespace, until their sizes pass a limit: then the oldest are released.
In a namespace that does not have the object, the lease's entry holds nothing.

A kubelet cannot free what a lease holds, so the agent deletes the oldest pins before the kubelet would evict pods. It
must not do so much earlier: a kubelet lets unused images fill the disk to 85 %, and then deletes them only down to
80 %. So the newest pins stay up to the disk guard's limit, and only older ones leave some space before it.

Which objects are to be held is plain bookkeeping (`Newest`). `Pins` makes the leases equal to it, and starts over
from what containerd says whenever a call fails; so it does not matter when containerd is away, or for how long.
The lease outlives the agent: a restart of either loses no layer.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.compat import released
from mirror.core.disk import UNLIMITED, Disk, DiskGuard, Share
from mirror.core.errors import NotFoundError, UnavailableError
from mirror.core.threads import in_thread
from mirror.stores import ContentAdded, ContentRemoved
from mirror.stores.containerd.connection import connect
from mirror.stores.containerd.discards import VANISHED_MAX, Discards

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path
    from typing import NoReturn

    from mirror.core.oci import Digest
    from mirror.stores import StoreEvent
    from mirror.stores.containerd.client import Containerd
    from mirror.stores.containerd.connection import Absence
    from mirror.stores.containerd.content import ContentDirectory

LEASE: Final = "skvaller"
"""The name of the lease; `ctr leases rm` of it releases everything."""

COLLECTING: Final = "skvaller-collects-garbage"
"""A lease that is there for a moment."""

FREE_SHARE_MIN: Final = 0.153
"""The limit for pins if `disk_free_min` is `auto`. It is closer to the kubelet's 15 % than the limit for other files,
because the agent can delete pins at any time."""

NEWEST: Final = Share(5)
"""The pins that stay up to that limit. This much fits between two image garbage collections."""

HEADROOM: Final = Share(2)
"""What older pins leave for pushed images and the spool. With `disk_free_min` at 12 %, the kubelet deletes unused
images before the agent releases any pin."""

SPACE_INTERVAL_S: Final = 1.0
"""How often the disk is measured. A kubelet does so every ten seconds, and the agent has to be first."""

FRESH_S: Final = 600.0
"""A layer that is released this soon after its pull counts as not kept. Later, a release is normal turnover."""

_log = logging.getLogger(__name__)


class Pins:
    """The content that is held in the lease of each namespace. `note` says what happens; `keep` does the work."""

    def __init__(
        self,
        socket: Path,
        namespaces: Sequence[str],
        bytes_max: int | Share,
        content: ContentDirectory,
        absence: Absence,
        *,
        guard: DiskGuard | None = None,
    ) -> None:
        self._socket = socket
        self._namespaces = tuple(namespaces)
        self._content = content
        self._absence = absence
        self._bytes_max = bytes_max
        self._guard = guard or DiskGuard()
        self._pinned = Newest(UNLIMITED if isinstance(bytes_max, Share) else bytes_max)  # until the disk is measured
        self._full = ""
        self._dropped: dict[Digest, str] = {}  # fresh objects that are not pinned, with the reason
        self._discards = Discards(socket, namespaces, content, lambda digest: self._dropped.get(digest, ""))
        self._news: deque[StoreEvent] = deque()
        self._woken = asyncio.Event()

    @property
    def layers_not_kept(self) -> str:
        """Why this node loses the layers that it pulls; empty if it keeps them."""
        return self._full or self._discards.reason

    def note(self, batch: Sequence[StoreEvent]) -> None:
        """Take note of what arrived and what vanished, in order; the listing at the start is no arrival."""
        self._discards.note(batch)
        self._news.extend(event for event in batch if isinstance(event, ContentAdded | ContentRemoved))
        if self._news:
            self._woken.set()

    async def keep(self) -> NoReturn:
        """Hold what is to be held, until cancelled. Waits for a containerd that is away."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._discards.run())
            await self._stay_connected()

    async def _stay_connected(self) -> NoReturn:
        await self._make_space()
        while True:
            await self._reckon()
            try:
                async with connect(self._socket) as containerd:
                    await self._hold(containerd)
            except UnavailableError as reason:
                await self._absence.wait(reason)

    async def _hold(self, containerd: Containerd) -> NoReturn:
        """Count what the leases hold already, then make and keep them equal to the bookkeeping.

        What is listed and gone, or too old, is thereby released, whether an earlier run left it or a call failed.
        Raises `UnavailableError`, after which to start over.
        """
        held: dict[str, set[Digest]] = {}
        for namespace in self._namespaces:
            await containerd.create_lease(namespace, LEASE)
            held[namespace] = await containerd.leased(namespace, LEASE)
        pins = [await self._pin(digest) for digest in set().union(*held.values())]
        self._pinned.add(pin for pin in pins if pin is not None)
        self._absence.over()
        while True:
            self._woken.clear()
            await self._reckon()
            freed = await self._make_space()
            wanted = self._pinned.digests()
            for namespace, digests in held.items():
                for digest in sorted(wanted - digests):
                    await containerd.hold(namespace, LEASE, digest)
                    digests.add(digest)
                for digest in sorted(digests - wanted):
                    await containerd.release(namespace, LEASE, digest)
                    digests.remove(digest)
            if freed:
                for namespace in held:  # deleting an empty lease is the way to have garbage collected
                    await containerd.create_lease(namespace, COLLECTING)
                    await containerd.delete_lease(namespace, COLLECTING, collect=True)
            with suppress(TimeoutError):
                async with asyncio.timeout(SPACE_INTERVAL_S):
                    await self._woken.wait()

    async def _make_space(self) -> bool:
        """Count out the oldest pins that the disk has no space for; whether there were any."""
        try:
            disk = await in_thread(Disk.of, self._content.path)
        except OSError:
            return False
        self._pinned.bytes_max = disk.bytes_of(self._bytes_max)  # a disk can grow
        missing = -self._guard.available(disk, FREE_SHARE_MIN).bytes
        wanted = disk.bytes_of(HEADROOM) - self._guard.available(disk).bytes
        oldest = self._pinned.pop_oldest(missing)
        oldest += self._pinned.pop_oldest(wanted - _size(oldest), spare=disk.bytes_of(NEWEST))
        reason = f"containerd's disk is nearly full ({self._guard.describe(disk, FREE_SHARE_MIN)})"
        self._full = reason if missing > _size(oldest) else ""
        if oldest:
            _log.info("released %d MB of pinned layers: %s", _size(oldest) // 1_000_000, reason)
            self._note_dropped(oldest, reason)
        return bool(oldest)

    def _add(self, pin: Pin) -> None:
        self._dropped.pop(pin.digest, None)
        what = (
            f"a layer of {pin.size / 1e6:,.0f} MB exceeds" if pin.size > self._pinned.bytes_max else "new layers exceed"
        )
        reason = f"{what} containerd_pin_bytes_max ({self._pinned.bytes_max / 1e6:,.0f} MB)"
        self._note_dropped(self._pinned.add([pin]), reason)

    def _note_dropped(self, pins: Iterable[Pin], reason: str) -> None:
        self._dropped.update({pin.digest: reason for pin in pins if time.time() - pin.committed_at < FRESH_S})
        for digest in list(self._dropped)[:-VANISHED_MAX]:
            del self._dropped[digest]

    async def _reckon(self) -> None:
        """Bring the bookkeeping up to date, without containerd."""
        while self._news:
            match self._news.popleft():
                case ContentAdded(digest):
                    with suppress(UnavailableError):  # what the disk will not even tell of cannot be served either
                        if pin := await self._pin(digest):
                            self._add(pin)
                case ContentRemoved(digest):
                    self._pinned.discard(digest)

    async def _pin(self, digest: Digest) -> Pin | None:
        """The pin of an object; None when it is gone. Raises `UnavailableError`."""
        try:
            status = await self._content.status(digest)
        except NotFoundError:
            return None
        return Pin(digest, status.st_size, status.st_mtime)


@dataclass(frozen=True, slots=True)
class Pin:
    """An object that may be held: its size in bytes, and when it was committed in seconds of Unix time."""

    digest: Digest
    size: int
    committed_at: float


class Newest:
    """The newest objects whose sizes together are at most `bytes_max`; an object larger than that is none of them."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._pins: dict[Digest, Pin] = {}

    def digests(self) -> set[Digest]:
        """The objects."""
        return set(self._pins)

    def size(self) -> int:
        """Their bytes together."""
        return _size(self._pins.values())

    def add(self, pins: Iterable[Pin]) -> list[Pin]:
        """Count objects in, in any order. Returns those that are too large, and the oldest that no longer fit."""
        pins = list(pins)
        self._pins.update({pin.digest: pin for pin in pins if pin.size <= self.bytes_max})
        return [pin for pin in pins if pin.size > self.bytes_max] + self.pop_oldest(self.size() - self.bytes_max)

    def pop_oldest(self, size: int, spare: int = 0) -> list[Pin]:
        """Count out and return the oldest until they have `size` bytes, as long as at least `spare` bytes remain."""
        if size <= 0:
            return []
        popped, left = [], self.size()
        for pin in sorted(self._pins.values(), key=lambda pin: (pin.committed_at, pin.digest)):
            if size <= 0 or left - pin.size < spare:
                break
            popped.append(self._pins.pop(pin.digest))
            size, left = size - pin.size, left - pin.size
        return popped

    discard_oldest = released.Method("pins.discard_oldest")

    def discard(self, digest: Digest) -> None:
        """Count an object out, if it is counted."""
        self._pins.pop(digest, None)

    def check(self) -> None:
        """Raise `AssertionError` when the limit is passed."""
        assert self.size() <= self.bytes_max


def _size(pins: Iterable[Pin]) -> int:
    return sum(pin.size for pin in pins)
