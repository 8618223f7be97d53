"""Methods of earlier releases about pinned and discarded layers. The agent no longer calls them.

A *pin* keeps containerd from deleting a layer. `mirror.compat.released.Method` attaches each function here to the class
of its `self`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.core.disk import DiskGuard
from mirror.core.threads import in_thread

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from mirror.core.oci import Digest
    from mirror.prefetch.copies import Copies
    from mirror.stores.containerd.content import ContentDirectory
    from mirror.stores.containerd.pins import Newest


def discard_oldest(self: Newest, size: int) -> int:
    """Remove the oldest pins until the removed ones total `size` bytes or no pin is left. Return that total."""
    return sum(pin.size for pin in self.pop_oldest(size))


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
