"""Whether the disk has room for another image: prefetching stays well below where a kubelet begins to delete images."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def percent_used(directory: Path, more_bytes: int = 0) -> float:
    """How full the disk of a directory is, or would be with so many bytes more. Blocks; raises `OSError`.

    As for a kubelet, the space reserved for root counts as used. For a directory that cannot be seen, the nearest
    parent counts. In a pod that is the container's root file system, which is on the disk of containerd's snapshots.
    """
    disk = os.statvfs(next(path for path in (directory, *directory.parents) if os.path.exists(path)))  # noqa: PTH110
    return 100 * (1 - (disk.f_bavail * disk.f_frsize - more_bytes) / max(1, disk.f_blocks * disk.f_frsize))
