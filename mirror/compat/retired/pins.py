"""Methods with which earlier releases freed the space of pinned layers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.core.disk import DiskGuard
from mirror.core.threads import in_thread

if TYPE_CHECKING:
    from mirror.stores.containerd.content import ContentDirectory
    from mirror.stores.containerd.pins import Newest


def discard_oldest(self: Newest, size: int) -> int:
    """Remove the oldest pins until they total `size` bytes or none is left. Return the bytes removed."""
    return sum(pin.size for pin in self.pop_oldest(size))


async def missing_bytes(self: ContentDirectory, free_share: float) -> int:
    """Return how many bytes must be deleted to keep `free_share` of the disk free. 0 or less means none, or unknown."""
    try:
        return -(await in_thread(DiskGuard().available, self.path, free_share)).bytes
    except OSError:
        return 0
