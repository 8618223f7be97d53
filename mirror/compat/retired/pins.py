"""Code of earlier releases about pinned and discarded layers. The agent no longer calls it.

A *pin* keeps containerd from deleting a layer. `mirror.compat.released.Method` attaches each function here to the class
of its `self`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.core.disk import DiskGuard
from mirror.core.threads import in_thread
from mirror.stores.containerd.pin_order import Limits, Pin, PinOrder, size_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from mirror.core.oci import Digest
    from mirror.prefetch.cover.copies import Copies
    from mirror.stores.containerd.content import ContentDirectory


class Newest:
    """The newest objects that fit into `bytes_max`. An object that exceeds the limit by itself is left out."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._pins: dict[Digest, Pin] = {}

    def digests(self) -> set[Digest]:
        """The pinned objects."""
        return set(self._pins)

    def size(self) -> int:
        """The total size of the pinned objects in bytes."""
        return size_of(self._pins.values())

    def add(self, pins: Iterable[Pin]) -> list[Pin]:
        """Add objects, in any order. Returns those that are too large, and the pins that no longer fit."""
        self._pins.update({pin.digest: pin for pin in pins})
        return self._release(0)

    def discard_oldest(self, size: int) -> int:
        """Remove the oldest pins until the removed ones total `size` bytes or no pin is left. Return that total."""
        return size_of(self._release(size))

    def discard(self, digest: Digest) -> None:
        """Remove an object, if it is pinned."""
        self._pins.pop(digest, None)

    def check(self) -> None:
        """Raise `AssertionError` if the limit is exceeded."""
        assert self.size() <= self.bytes_max

    def _release(self, size: int) -> list[Pin]:
        limits = Limits(layers_max=self.bytes_max, total_max=self.bytes_max, over_eviction=size)
        return [self._pins.pop(pin.digest) for pin in PinOrder(self._pins.values()).to_release(limits)]


async def missing_bytes(self: ContentDirectory, free_share: float) -> int:
    """Return how many bytes must be deleted to keep `free_share` of the disk free.

    The result is 0 or less if enough is free, and 0 if the free space cannot be read.
    """
    try:
        return -(await in_thread(DiskGuard().available, self.path, free_share)).bytes
    except OSError:
        return 0


def keeps_layers(self: Copies, pulled: Mapping[Digest, Collection[Digest]]) -> bool:
    """Whether the runtime kept the layers of at least half of the `pulled` images."""
    return 2 * sum(map(self._has, pulled.values())) >= len(pulled)
