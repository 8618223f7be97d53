"""Handles the ways in which XFS and btrfs count free space differently from ext4. All functions block.

- While a file grows, XFS allocates space behind its end: up to twice its size, rounded down to a power of two.
  `statvfs` and the kubelet count that space.
- XFS frees a deleted file in the background, and btrfs at its next commit, up to 30 seconds later.
"""

import ctypes
import fcntl
import os
import sys
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

XFS: Final = 0x58465342
BTRFS: Final = 0x9123683E
XFS_PREALLOCATED_BYTES_MAX: Final = 8 * 2**30
XFS_FREEING_S: Final = 0.1
"""How long XFS gets to free deleted files. It takes milliseconds, and only a privileged process can wait for it."""

KEEP_SIZE: Final = 0x01
PUNCH_HOLE: Final = 0x02
_BTRFS_IOC_START_SYNC: Final = 0x80089418
_BTRFS_IOC_WAIT_SYNC: Final = 0x40089416
_libc = ctypes.CDLL(None)


def file_system_of(file: Path | int) -> int:
    """Return the type of the file system of a path or a descriptor, such as `XFS`, or 0 if it is unknown."""
    found = (ctypes.c_uint32 * 64)()  # larger than any `struct statfs`, which starts with the type
    if sys.platform != "linux":
        return 0
    if isinstance(file, int):
        _libc.fstatfs(file, found)
    else:
        _libc.statfs(os.fsencode(file), found)
    return int(found[0])


def fallocate(file: int, mode: int, start: int, stop: int) -> bool:
    """Call fallocate(2), whose modes Python does not offer, and return whether it succeeded."""
    call = _libc.fallocate64 if hasattr(_libc, "fallocate64") else _libc.fallocate
    return int(call(file, mode, ctypes.c_int64(start), ctypes.c_int64(stop - start))) == 0


def allocate_exactly(file: int, start: int, stop: int) -> None:
    """Make a write to this range take no more space than it needs. If that fails, the write reports any error."""
    if file_system_of(file) == XFS:
        fallocate(file, KEEP_SIZE, start, stop)


def finish_deletions(directory: Path) -> None:
    """Wait until `statvfs` shows the space of deleted files. A busy btrfs takes seconds, so no pull may wait for it."""
    with suppress(OSError):
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            file_system = file_system_of(descriptor)  # this call also makes XFS start
            if file_system == XFS:
                time.sleep(XFS_FREEING_S)
            elif file_system == BTRFS:  # unlike syncfs(2), this does not write out the pods' data
                fcntl.ioctl(descriptor, _BTRFS_IOC_WAIT_SYNC, fcntl.ioctl(descriptor, _BTRFS_IOC_START_SYNC, bytes(8)))
        finally:
            os.close(descriptor)
