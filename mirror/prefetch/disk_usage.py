"""Computes how full a disk is, so that prefetching can stop well before a kubelet starts to delete images."""

from typing import TYPE_CHECKING

from mirror.core.disk import Disk

if TYPE_CHECKING:
    from pathlib import Path


def percent_used(directory: Path | Disk, more_bytes: int = 0, more_inodes: int = 0) -> float:
    """Return the percentage of a disk's bytes or inodes in use, whichever is higher, after adding the given amounts.

    If `directory` is a path, this blocks and can raise `OSError`.
    """
    disk = directory if isinstance(directory, Disk) else Disk.of(directory)
    amounts = (disk.free.bytes - more_bytes, disk.total.bytes), (disk.free.inodes - more_inodes, disk.total.inodes)
    return max((100 * (1 - free / total) for free, total in amounts if total), default=0.0)
