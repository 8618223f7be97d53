"""Decides how much space pins may take, and whether a spare copy fits. It does no I/O, and time is an argument."""

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from mirror.core.disk import UNLIMITED, Disk, DiskGuard, Share
from mirror.core.disk_levels import PINS_FREE_SHARE, DiskLevels
from mirror.stores.containerd.pin_order import Limits, PinOrder, size_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from mirror.core.oci import Digest
    from mirror.stores.containerd.pin_ranks import ImageRanks
    from mirror.stores.spare_copies import Need

SPACE_INTERVAL_S: Final = 1.0
"""How often the agent measures the free space. A kubelet measures every ten seconds, and the agent must react first."""
CROWDED_INTERVAL_S: Final = 0.25
"""`SPACE_INTERVAL_S` while pins remain on a crowded disk, where the first second of a burst could evict pods."""
FILLING_INTERVAL_S: Final = 0.1
"""`SPACE_INTERVAL_S` while the disk would reach the limit within `FILLING_S`."""
FILLING_S: Final = 5.0
OFF: Final = "containerd_pin_bytes_max is 0"


@dataclass(slots=True)
class PinSpace:
    """The disk policy of pins. `_order` returns the wanted pins, and `disk` is None unless it could be measured."""

    _bytes_max: int | Share
    _guard: DiskGuard
    _image_gc_percent: int
    _order: Callable[[], PinOrder]
    _ranks: ImageRanks
    disk: Disk | None = None
    _measured_at: float = -math.inf
    _filling_until: float = -math.inf

    def measured(self, disk: Disk | None, now: float) -> None:
        """Take a new measurement, or None if that has failed, and notice if the disk fills quickly."""
        written = self.disk.free.bytes - disk.free.bytes if self.disk and disk else 0
        if disk and 0 < -self.over_eviction(disk) * (now - self._measured_at) < written * FILLING_S:
            self._filling_until = now + FILLING_S
        self.disk = disk
        self._measured_at = now

    def refusal(self, sizes: Mapping[Digest, int]) -> str:
        """Why layers of these sizes do not fit beside the layers in use; empty if they do."""
        if not self._bytes_max:
            return OFF
        used = (pin for pin in self._order().layers if pin.need and pin.digest not in sizes)
        needed = sum(sizes.values()) + size_of(used)
        return _limit_reason(needed) if needed > self._bytes_of(self._bytes_max) else ""

    def copy_refusal(self, sizes: Mapping[Digest, int], need: Need, download: int | None = None) -> str:
        """Why a spare copy does not fit, even in place of all that is needed less; empty if it does.

        `download` is the number of bytes that are not on the disk yet, by default all that are not pinned.
        """
        over_limit, over_disk = self.shortage(sizes, download)
        displaceable = self._order().displaceable(need, sizes)
        if self.disk and over_disk > displaceable:
            return self._full_reason(self.disk)
        return _limit_reason(self._total_max + over_limit - displaceable) if over_limit > displaceable else ""

    def extra_space(self) -> int:
        """Return how many bytes of unneeded copies fit without displacing anything; 0 unless the node is new."""
        if self.disk is None or not self._ranks.is_new:
            return 0
        level = self._levels(self.disk).unneeded_pins(pins_layers=bool(self._bytes_max))
        return min(self._total_max - self._order().size, self._guard.unreserved(self.disk).bytes - level)

    def exceeds_pin_limit(self, sizes: Mapping[Digest, int], need: Need) -> bool:
        """Whether a copy exceeds the limit of all pins, so that free space would not help."""
        over_limit, _ = self.shortage(sizes, None)
        return over_limit > self._order().displaceable(need, sizes)

    def copy_space(self) -> int | None:
        """Return how many bytes all pins together may take now, or None until its disk is measured."""
        if self.disk is None:
            return None
        return min(self._total_max, max(0, self._order().size + self._free_for_copies(self.disk)))

    def interval_s(self, now: float, *, has_pins: bool) -> float:
        """Return how soon the disk must be measured again."""
        if not (self.disk and has_pins):
            return SPACE_INTERVAL_S
        if now < self._filling_until:
            return FILLING_INTERVAL_S
        return CROWDED_INTERVAL_S if self.disk.free.bytes < self._levels(self.disk).crowded else SPACE_INTERVAL_S

    def limits(self, *, is_ranked: bool, is_freeing: bool) -> Limits:
        """Return what each rule must free. `is_ranked` is whether a pin without a need is really unneeded."""
        disk = self.disk
        keeps_copies = self._ranks.keeps_copies
        limits = Limits(layers_max=self._bytes_of(self._bytes_max), total_max=self._total_max)
        # Dropped pins free no space until containerd has collected its garbage, so further pins would be dropped.
        if disk is None or is_freeing:
            return limits
        levels = self._levels(disk)
        free = self._guard.unreserved(disk).bytes
        return replace(
            limits,
            newest=levels.newest_bytes,
            over_eviction=levels.bytes_to_release(free, keeps_copies=keeps_copies),
            into_headroom=levels.unneeded_pins(pins_layers=bool(self._bytes_max)) - free if is_ranked else 0,
            over_image_gc=levels.image_gc - disk.free.bytes if is_ranked else 0,
            into_burst_margin=levels.older_pins(keeps_copies=keeps_copies) - disk.free.bytes,
        )

    def release_reason(self, disk: Disk, limits: Limits) -> str:
        """Say that the disk is full. Name the image threshold instead if it is tighter, unless pods need the space."""
        levels = self._levels(disk)
        if levels.image_gc > levels.kept() and max(self.over_eviction(disk), limits.into_burst_margin) <= 0:
            return f"containerd's disk is close to kubelet_image_gc_percent ({levels.image_gc_percent} %)"
        return self._full_reason(disk)

    def shortage(self, sizes: Mapping[Digest, int], download: int | None) -> tuple[int, int]:
        """Return how many bytes must be released for a copy: because of the limit, and because of the disk."""
        pinned = self._order().by_digest
        new = sum(size for digest, size in sizes.items() if digest not in pinned)
        download = new if download is None else download
        over_limit = self._order().size + new - self._total_max if new else 0
        if not (self.disk and download):
            return over_limit, 0
        # Blobs are written one at a time, and the job stops if the disk passes the guard's limit meanwhile.
        largest = max((size for digest, size in sizes.items() if digest not in pinned), default=0)
        peak = download + self.disk.preallocated(min(download, largest))
        over_guard = peak - self._guard.available(self.disk).bytes
        return over_limit, max(download - self._free_for_copies(self.disk), over_guard)

    def over_eviction(self, disk: Disk) -> int:
        """Return how many bytes must be freed so that the kubelet evicts no pods. Negative means spare space."""
        return self._levels(disk).needed_pins - self._guard.unreserved(disk).bytes

    @property
    def _total_max(self) -> int:
        layers_max = self._bytes_of(self._bytes_max)
        if not self._ranks.keeps_copies:
            return layers_max
        return self._levels(self.disk).pin_bytes_max(layers_max) if self.disk else UNLIMITED

    def _bytes_of(self, amount: int | Share) -> int:
        if isinstance(amount, Share):
            return self.disk.bytes_of(amount) if self.disk else UNLIMITED
        return amount

    def _free_for_copies(self, disk: Disk) -> int:
        return self._guard.unreserved(disk).bytes - self._levels(disk).new_copies

    def _levels(self, disk: Disk) -> DiskLevels:
        return self._guard.levels(disk, self._image_gc_percent)

    def _full_reason(self, disk: Disk) -> str:
        return f"containerd's disk is nearly full ({self._guard.describe(disk, PINS_FREE_SHARE)})"


def _limit_reason(needed: int) -> str:
    return f"containerd_pin_bytes_max would have to be at least {math.ceil(needed / 1e6):,} MB"
