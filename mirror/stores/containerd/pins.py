"""Pins the layers that containerd would delete after unpacking them, so that this node can still serve them.

With `discard_unpacked_layers`, containerd deletes a layer about 200 ms after the pull, unless a containerd *lease*
holds it. To *pin* an object is to add it to the agent's lease (`mirror.stores.containerd.pin_lease`). The agent pins
each new object in all configured namespaces, and releases pins when their total size exceeds a limit. A pin has no
effect in a namespace that does not have the object. A layer that comes through the agent is pinned before containerd
gets it (`mirror.stores.containerd.pin_first`). Any other object is pinned when its file appears.

Pins keep an image pullable after the kubelet has deleted it. That is wrong for a *recalled* image, whose tag an
operator has invalidated. Its manifests are released, so containerd deletes them together with the image.

Unused pins are released first, from oldest to newest. The pins of images *in use* go last, from newest to oldest,
because the oldest are the base layers, without which several images would be incomplete.

A kubelet cannot free what a lease holds, so the agent also releases pins as the disk fills up. It watches two
thresholds:

- The *image threshold* is just below the disk usage at which the kubelet deletes unused images.
- `disk_free_min` is the free space that keeps the kubelet from evicting pods.

Pins are released in that order, and only until enough space is free. Three rules can release pins. Each applies
whenever its condition holds, so a pin that one rule spares may be released by another:

1. The disk is within `HEADROOM` of either threshold, or past it. This rule spares the pins in use, and the newest
   unused ones: it stops before those would take less than `NEWEST` (5 %) of the disk. The layers of a running pull
   are among them, because their container does not exist yet.
2. The disk is past the image threshold. This rule spares the *fresh* pins, which are those younger than `FRESH_S`. It
   releases no other pins in their place.
3. The disk has less free space than `disk_free_min`. This rule spares none.

So fresh pins may push the disk past the image threshold, on purpose. Unused images keep a busy node's disk close to
that threshold, so such a node could otherwise share no layer of a rollout.

The class `Newest` is the set of wanted pins, and does no I/O. `Pins` makes the leases equal to that set, and reads them
from containerd again whenever a call fails. The leases survive a restart of the agent and of containerd.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.compat import released
from mirror.core.content.manifest import listed
from mirror.core.disk import UNLIMITED, Disk, DiskGuard, Share
from mirror.core.errors import NotFoundError, UnavailableError
from mirror.core.oci import MANIFEST_BYTES_MAX, Kind
from mirror.core.threads import in_thread
from mirror.stores import ContentAdded, ContentRemoved
from mirror.stores.containerd.connection import connect
from mirror.stores.containerd.discards import VANISHED_MAX, Discards
from mirror.stores.containerd.pin_first import ExpectedBlobs, PendingPin
from mirror.stores.containerd.pin_lease import PinLease
from mirror.stores.inventory import take_inventory

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
    from pathlib import Path
    from typing import NoReturn

    from mirror.core.oci import Digest
    from mirror.stores import StoreEvent
    from mirror.stores.containerd.client import Containerd
    from mirror.stores.containerd.connection import ReconnectBackoff
    from mirror.stores.containerd.content import ContentDirectory
else:
    __getattr__ = released.names_of(__name__)

FREE_SHARE_MIN: Final = 0.153
"""The share of the disk that pins must leave free if `disk_free_min` is `auto`.

The kubelet evicts pods at 15 %. Pins may come closer to that than the agent's other files, because the agent can
release them at any time.
"""

NEWEST: Final = Share(5)
"""The share of the disk that the newest pins may use without leaving `HEADROOM`.

By default, this much can be pulled between two of the kubelet's image garbage collections.
"""

HEADROOM: Final = Share(2)
"""The share of the disk that older pins must leave free for pushed images and the spool."""

IMAGE_GC_PERCENT: Final = 85
"""The kubelet's default imageGCHighThresholdPercent."""
IMAGE_GC_MARGIN_PERCENT: Final = 1.3
"""How many percentage points pins stay below `IMAGE_GC_PERCENT` or its configured value.

The kubelet rounds the disk's usage up, so with a threshold of 85 % it acts just above 84 %.
"""

SPACE_INTERVAL_S: Final = 1.0
"""How often the agent measures the free space. A kubelet measures every ten seconds, and the agent must react first."""

FRESH_S: Final = 600.0
"""How long after its pull a layer counts as fresh. The loss of a fresh layer is reported as a problem.

This is long enough for a rollout. It also lets the kubelet delete unused images, which it does every five minutes.
"""

LISTING_S: Final = 30.0
"""How long rule 1 waits for the images in use after pins were adopted. Until then, every pin looks unused."""

_log = logging.getLogger(__name__)


class Pins:
    """Pins new objects in the lease of each namespace. Pass the store's events to `note`, and run `keep` as a task."""

    def __init__(
        self,
        socket: Path,
        namespaces: Sequence[str],
        bytes_max: int | Share,
        content: ContentDirectory,
        absence: ReconnectBackoff,
        *,
        guard: DiskGuard | None = None,
        image_gc_percent: int = IMAGE_GC_PERCENT,
        expected: ExpectedBlobs | None = None,
    ) -> None:
        self._socket = socket
        self._namespaces = tuple(namespaces)
        self._content = content
        self._absence = absence
        self._bytes_max = bytes_max
        self._guard = guard or DiskGuard()
        self._image_gc_percent = image_gc_percent
        self._pinned = Newest(UNLIMITED if isinstance(bytes_max, Share) else bytes_max)  # until the disk is measured
        self._disk_full_reason = ""
        self._dropped: dict[Digest, str] = {}  # fresh objects that are not pinned, with the reason
        self._discards = Discards(socket, namespaces, content, lambda digest: self._dropped.get(digest, ""))
        self._events: deque[StoreEvent] = deque()
        self._expected = expected or ExpectedBlobs()
        self._woken = asyncio.Event()
        self._images_in_use: frozenset[Digest] = frozenset()
        self._parts: dict[Digest, frozenset[Digest]] = {}  # the objects of each image in use
        self._listing_until = -math.inf  # see `LISTING_S`
        self._recalled: set[Digest] = set()  # until the leases have released their manifests
        self._waiting: list[asyncio.Event] = []  # one for each running call of `pin`

    @property
    def layers_not_kept(self) -> str:
        """Why this node loses the layers that it pulls; empty if it keeps them."""
        return self._disk_full_reason or self._discards.reason

    def note(self, batch: Sequence[StoreEvent]) -> None:
        """Queue the objects that arrived or vanished. Do not pass the initial listing, whose objects are not new."""
        self._discards.note(batch)
        self._events.extend(event for event in batch if isinstance(event, ContentAdded | ContentRemoved))
        if self._events:
            self._woken.set()

    def use(self, images: Collection[Digest]) -> None:
        """Set the root digests of the images whose layers are released last. The store must have their manifests."""
        self._images_in_use = frozenset(images)

    def recall(self, images: Iterable[Digest]) -> None:
        """Release the manifests of the images with these root digests."""
        self._recalled.update(images)

    def refusal(self, sizes: Mapping[Digest, int]) -> str:
        """Why blobs of these sizes do not fit beside the pins in use; empty if they do."""
        needed = sum(sizes.values()) + _size(pin for pin in self._pinned.used() if pin.digest not in sizes)
        if needed <= self._pinned.bytes_max:
            return ""
        return f"containerd_pin_bytes_max would have to be at least {math.ceil(needed / 1e6):,} MB"

    def holds(self, digests: Iterable[Digest]) -> bool:
        """Whether all these blobs are among the wanted pins."""
        return all(digest in self._pinned for digest in digests)

    def expect(self, digest: Digest) -> PendingPin | None:
        """Start to pin a blob that containerd is about to download. Returns None if it is already pinned."""
        if digest in self._pinned:
            return None
        self._woken.set()
        return self._expected.add(digest)

    async def pin(self, digests: Iterable[Digest]) -> None:
        """Pin blobs within the usual limits, and wait until the leases are up to date."""
        self._events.extend(map(ContentAdded, digests))
        self._waiting.append(done := asyncio.Event())
        self._woken.set()
        await done.wait()

    async def keep(self) -> NoReturn:
        """Keep the leases up to date until cancelled. Retries while containerd is down."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._discards.run())
            await self._stay_connected()

    async def _stay_connected(self) -> NoReturn:
        await self._make_space()
        while True:
            await self._apply_events()
            try:
                async with connect(self._socket) as containerd:
                    await self._hold(containerd)
            except UnavailableError as reason:
                await self._absence.wait(reason)

    async def _hold(self, containerd: Containerd) -> NoReturn:
        """Adopt what the leases already hold, and then keep them equal to the wanted pins.

        An earlier run or a failed call may have left pins of objects that are gone or no longer fit. Those are
        released. Raises `UnavailableError` if containerd fails; the caller then reconnects and calls this again.
        """
        leases = [PinLease(containerd, namespace) for namespace in self._namespaces]
        held = {digest for lease in leases for digest in await lease.open()}
        if held:
            self._listing_until = time.monotonic() + LISTING_S
        pins = [await self._pin(digest) for digest in held]
        await self._read_images_in_use()
        self._pinned.add(pin for pin in pins if pin is not None)
        self._absence.over()
        awaits_collection = False
        while True:
            self._woken.clear()
            waiting, recalled = len(self._waiting), set(self._recalled)  # later calls belong to the next round
            await self._expected.hold_in(leases)
            await self._apply_events()
            # Dropped pins free no space until containerd has collected its garbage. Do not measure the disk before
            # that, or further pins would be dropped.
            awaits_collection = awaits_collection or await self._make_space()
            if recalled:
                for digest in await in_thread(_manifests, recalled, self._content.file):
                    self._pinned.discard(digest)
                awaits_collection = True
            wanted = self._pinned.in_order() + self._expected.digests()
            if not all([await lease.step(wanted) for lease in leases]):
                continue
            self._recalled -= recalled
            for _ in range(waiting):
                self._waiting.pop(0).set()
            if awaits_collection:
                for lease in leases:
                    await lease.collect_garbage()
                awaits_collection = False
            with suppress(TimeoutError):
                async with asyncio.timeout(SPACE_INTERVAL_S):
                    await self._woken.wait()

    async def _make_space(self) -> bool:
        """Drop the pins for which the disk has no space, and return whether any were dropped.

        The module's docstring gives the three rules.
        """
        try:
            disk = await in_thread(Disk.of, self._content.path)
        except OSError:
            return False
        self._pinned.bytes_max = disk.bytes_of(self._bytes_max)  # a disk can grow
        # Each of these is the number of bytes that one rule has to free. A negative number means none.
        below_free_min = -self._guard.available(disk, FREE_SHARE_MIN).bytes  # rule 3
        over_gc = self._bytes_over_image_gc(disk)  # rule 2
        into_headroom = disk.bytes_of(HEADROOM) + max(-self._guard.available(disk).bytes, over_gc)  # rule 1
        # The bytes that one rule frees count towards the next.
        dropped = self._pinned.pop_oldest(below_free_min)
        if self._parts or time.monotonic() >= self._listing_until:
            dropped += self._pinned.pop_unused(into_headroom - _size(dropped), spare=disk.bytes_of(NEWEST))
        dropped += self._pinned.pop_oldest(over_gc - _size(dropped), before=time.time() - FRESH_S)
        reason = f"containerd's disk is nearly full ({self._guard.describe(disk, FREE_SHARE_MIN)})"
        # Name the image threshold instead if it is the tighter limit, unless the disk is below `disk_free_min`.
        if over_gc > -self._guard.available(disk).bytes and below_free_min <= 0:
            reason = f"containerd's disk is close to kubelet_image_gc_percent ({self._image_gc_percent} %)"
        self._disk_full_reason = reason if below_free_min > _size(dropped) else ""
        if dropped:
            _log.info("released %d MB of pinned layers: %s", _size(dropped) // 1_000_000, reason)
            self._note_dropped(dropped, reason)
        return bool(dropped)

    def _bytes_over_image_gc(self, disk: Disk) -> int:
        """Return how many bytes must be freed so that the kubelet deletes no images. Negative means spare space."""
        if self._image_gc_percent >= 100 or not self._guard.has_kubelet:
            return -UNLIMITED
        return disk.bytes_of(Share(100 - self._image_gc_percent + IMAGE_GC_MARGIN_PERCENT)) - disk.free.bytes

    def _add(self, pin: Pin) -> None:
        self._dropped.pop(pin.digest, None)
        subject = (
            f"a layer of {pin.size / 1e6:,.0f} MB exceeds" if pin.size > self._pinned.bytes_max else "new layers exceed"
        )
        reason = f"{subject} containerd_pin_bytes_max ({self._pinned.bytes_max / 1e6:,.0f} MB)"
        self._note_dropped(self._pinned.add([pin]), reason)

    def _note_dropped(self, pins: Iterable[Pin], reason: str) -> None:
        self._dropped.update({pin.digest: reason for pin in pins if time.time() - pin.committed_at < FRESH_S})
        for digest in list(self._dropped)[:-VANISHED_MAX]:
            del self._dropped[digest]

    async def _apply_events(self) -> None:
        """Apply the queued events to the wanted pins. This does not need containerd."""
        await self._read_images_in_use()
        while self._events:
            match self._events.popleft():
                case ContentAdded(digest):
                    with suppress(UnavailableError):  # an unreadable file cannot be served either
                        if pin := await self._pin(digest):
                            self._add(pin)
                    self._expected.discard(digest)
                case ContentRemoved(digest):
                    self._pinned.discard(digest)

    async def _read_images_in_use(self) -> None:
        """Find the objects of the images in use. Each image's manifests are read once."""
        images, known = self._images_in_use, self._parts
        if images == known.keys():
            return
        with suppress(OSError):  # the process lacks resources, and the next round tries again
            self._parts = await in_thread(
                lambda: {root: known.get(root) or take_inventory(root, self._content.file).parts for root in images}
            )
            self._pinned.in_use = frozenset().union(*self._parts.values())

    async def _pin(self, digest: Digest) -> Pin | None:
        """Return a `Pin` for an object, or None if its file is gone. Raises `UnavailableError`."""
        try:
            status = await self._content.status(digest)
        except NotFoundError:
            return None
        return Pin(digest, status.st_size, status.st_mtime)


def _manifests(roots: Iterable[Digest], file_of: Callable[[Digest], Path]) -> set[Digest]:
    """Return `roots` and the manifests that they list, directly or not. Blocks."""
    found, unread = set(), list(roots)
    while unread:
        if (digest := unread.pop()) not in found:
            found.add(digest)
            with suppress(OSError), file_of(digest).open("rb") as file:
                unread += [each.digest for each in listed(file.read(MANIFEST_BYTES_MAX)) if each.kind is Kind.MANIFEST]
    return found


@dataclass(frozen=True, slots=True)
class Pin:
    """An object to pin, with its size in bytes and the time of its commit in seconds of Unix time."""

    digest: Digest
    size: int
    committed_at: float


class Newest:
    """The objects `in_use` and the newest others, as far as they fit into `bytes_max`.

    An object that exceeds the limit by itself is left out.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.in_use: frozenset[Digest] = frozenset()
        self._pins: dict[Digest, Pin] = {}

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._pins

    def digests(self) -> set[Digest]:
        """The pinned objects."""
        return set(self._pins)

    def in_order(self) -> list[Digest]:
        """The pinned objects, in the order in which they were added."""
        return list(self._pins)

    def size(self) -> int:
        """The total size of the pinned objects in bytes."""
        return _size(self._pins.values())

    def add(self, pins: Iterable[Pin]) -> list[Pin]:
        """Add objects, in any order. Returns those that are too large, and the pins that no longer fit."""
        pins = list(pins)
        self._pins.update({pin.digest: pin for pin in pins if pin.size <= self.bytes_max})
        return [pin for pin in pins if pin.size > self.bytes_max] + self.pop_oldest(self.size() - self.bytes_max)

    def used(self) -> list[Pin]:
        """The pins that are in use."""
        return [pin for pin in self._pins.values() if pin.digest in self.in_use]

    def pop_unused(self, size: int, spare: int) -> list[Pin]:
        """Call `pop_oldest`, but leave the pins in use and `spare` bytes of the others."""
        return self.pop_oldest(size, spare + _size(self.used())) if size > 0 else []

    def pop_oldest(self, size: int, spare: int = 0, before: float = math.inf) -> list[Pin]:
        """Remove and return pins, starting with the oldest unused one, until they add up to at least `size` bytes.

        Stops earlier if fewer than `spare` bytes of pins would remain. A pin whose object was committed later than the
        Unix time `before` counts towards `size`, but stays.
        """
        if size <= 0:
            return []
        popped, left = [], self.size()
        for pin in sorted(self._pins.values(), key=self._release_order):
            if size <= 0 or left - pin.size < spare:
                break
            if pin.committed_at <= before:
                popped.append(self._pins.pop(pin.digest))
            size, left = size - pin.size, left - pin.size
        return popped

    def _release_order(self, pin: Pin) -> tuple[bool, float, Digest]:
        is_used = pin.digest in self.in_use
        return is_used, -pin.committed_at if is_used else pin.committed_at, pin.digest

    discard_oldest = released.Method("pins.discard_oldest")

    def discard(self, digest: Digest) -> None:
        """Remove an object, if it is pinned."""
        self._pins.pop(digest, None)

    def check(self) -> None:
        """Raise `AssertionError` if the limit is exceeded."""
        assert self.size() <= self.bytes_max


def _size(pins: Iterable[Pin]) -> int:
    return sum(pin.size for pin in pins)
