"""Whether the disk has room for another image: prefetching stays well below where a kubelet begins to delete images."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.core.disk import Disk

if TYPE_CHECKING:
    from pathlib import Path


def percent_used(directory: Path | Disk, more_bytes: int = 0, more_inodes: int = 0) -> float:
    """The share of a disk's bytes or inodes that is in use, whichever is larger, or would be with so many more.

    Blocks for a directory, and raises `OSError`.
    """
    disk = directory if isinstance(directory, Disk) else Disk.of(directory)
    amounts = (disk.free.bytes - more_bytes, disk.total.bytes), (disk.free.inodes - more_inodes, disk.total.inodes)
    return max((100 * (1 - free / total) for free, total in amounts if total), default=0.0)
