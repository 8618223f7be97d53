"""Methods with which earlier releases freed the space of pinned layers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.core.disk import DiskGuard
from mirror.core.threads import in_thread

if TYPE_CHECKING:
    from mirror.stores.containerd.content import ContentDirectory
    from mirror.stores.containerd.pins import Newest


def discard_oldest(self: Newest, size: int) -> int:
    """Count out the oldest until they have `size` bytes together, or none is left; returns how many they had."""
    return sum(pin.size for pin in self.pop_oldest(size))


async def missing_bytes(self: ContentDirectory, free_share: float) -> int:
    """How many bytes must go to keep that share of the disk free; 0 or less if none must, or if unknown."""
    try:
        return -(await in_thread(DiskGuard().available, self.path, free_share)).bytes
    except OSError:
        return 0
