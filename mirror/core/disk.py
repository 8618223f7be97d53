"""The disk guard: how much the agent may write without harming the node.

A kubelet evicts pods when its disk is short of space or inodes, and it cannot delete what the agent wrote. So the agent
asks the guard before it writes content, and the guard keeps the amount in the setting `disk_free_min` free. The default
is a share of the disk, slightly above a kubelet's default thresholds. Without a kubelet the default is at most
`FREE_BYTES_WITHOUT_KUBELET`, so that a large disk that is 90 % full stays usable.

Measuring a directory calls `statvfs`, which can block. So code on the event loop runs `Disk.of` in a thread, and passes
the resulting `Disk` to the guard instead of the directory.
"""

from __future__ import annotations

import errno
import os
import threading
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

FREE_SHARE_MIN: Final = 0.17
"""The share of a disk that stays free by default. It is two points above the kubelet's hard eviction threshold
`imagefs.available<15%`.
"""
FREE_INODE_SHARE_MIN: Final = 0.07
"""The share of inodes that stays free. It is two points above the kubelet's threshold `nodefs.inodesFree<5%`."""
FREE_BYTES_WITHOUT_KUBELET: Final = 2_000_000_000
"""The most space that stays free by default on a machine without a kubelet."""
FREE_INODES_WITHOUT_KUBELET: Final = 100_000
UNLIMITED: Final = 2**62
"""The value that stands for free space or inodes if a file system reports no total, as btrfs does for inodes."""
KUBELET_SOCKET: Final = Path("/var/lib/kubelet/device-plugins/kubelet.sock")
"""Every kubelet creates this socket, whatever its root directory is."""
_MB: Final = 1_000_000


class DiskGuard:
    """Decides whether a write fits.

    `free_min` is the setting `disk_free_min`. If it is 0, no inodes are kept free either. `kubelet` says whether this
    machine has a kubelet. If it is None, the guard checks that at each call.
    """

    def __init__(self, free_min: FreeMin = "auto", *, kubelet: bool | None = None) -> None:
        self._free_min = free_min
        self._kubelet = kubelet
        self._reserved: list[tuple[int, Callable[[], Space]]] = []  # the device, and what is still to be written
        self._lock = threading.RLock()

    @property
    def has_kubelet(self) -> bool:
        """Whether a kubelet watches this machine's disks."""
        return has_kubelet() if self._kubelet is None else self._kubelet

    def available(self, directory: Path | Disk, free_share: float = FREE_SHARE_MIN) -> Space:
        """Return how much may still be written below a directory. It is negative if the disk is past the limit.

        `free_share` applies only if `disk_free_min` is `auto`. Raises `OSError`.
        """
        disk = _measured(directory)
        return disk.free - self._kept(disk, free_share) - self._reserved_on(disk)

    def check(self, directory: Path | Disk, size: int, files: int = 1) -> None:
        """Raise `NoSpaceError` unless `size` more bytes in `files` more files fit. Raises other `OSError`s too."""
        disk = _measured(directory)
        available = self.available(disk)
        if size > available.bytes:
            needed = f"{-(-size // _MB):,} MB needed, " if size else ""
            raise NoSpaceError(f"not enough free space: {needed}{self.describe(disk)}")
        if files > available.inodes:
            free, kept = disk.free.inodes, self._kept(disk, FREE_SHARE_MIN).inodes
            raise NoSpaceError(f"not enough free inodes: {files:,} needed, {free:,} free, disk_free_min keeps {kept:,}")

    def describe(self, disk: Disk, free_share: float = FREE_SHARE_MIN) -> str:
        """The numbers behind `available`, for a message."""
        kept, reserved = self._kept(disk, free_share).bytes // _MB, self._reserved_on(disk).bytes // _MB
        others = f", other writes need {reserved:,} MB" if reserved else ""
        return f"{disk.free.bytes // _MB:,} MB free, disk_free_min keeps {kept:,} MB{others}"

    @contextmanager
    def reserve(
        self, directory: Path | Disk, size: int, files: int = 1, written: Callable[[], int] = lambda: 0
    ) -> Iterator[None]:
        """Check as `check` does, and then keep other writers from using that space until the `with` block ends.

        `written` returns how many of the bytes are already on the disk, so that they are not counted twice.
        """
        disk = _measured(directory)
        reservation = disk.device, lambda: Space(max(0, size - written()), files)
        with self._lock:
            self.check(disk, size, files)
            self._reserved.append(reservation)
        try:
            yield
        finally:
            with self._lock:
                self._reserved.remove(reservation)

    def _kept(self, disk: Disk, free_share: float) -> Space:
        """Return how much space and how many inodes must stay free on a disk."""
        size, inodes = int(disk.total.bytes * free_share), int(disk.total.inodes * FREE_INODE_SHARE_MIN)
        if not self.has_kubelet:
            size, inodes = min(size, FREE_BYTES_WITHOUT_KUBELET), min(inodes, FREE_INODES_WITHOUT_KUBELET)
        if self._free_min != "auto":
            size = disk.bytes_of(self._free_min)
        return Space(size, inodes if self._free_min else 0)

    def _reserved_on(self, disk: Disk) -> Space:
        with self._lock:
            reserved = [remaining() for device, remaining in self._reserved if device == disk.device]
        return Space(sum(each.bytes for each in reserved), sum(each.inodes for each in reserved))


class NoSpaceError(OSError):
    """The guard refused a write. The message is short enough to be sent to other nodes by gossip."""

    def __init__(self, reason: str) -> None:
        super().__init__(errno.ENOSPC, reason)

    def __str__(self) -> str:
        return str(self.strerror)


@dataclass(frozen=True, slots=True)
class Space:
    """An amount of disk space."""

    bytes: int
    inodes: int

    def __sub__(self, other: Space) -> Space:
        return Space(self.bytes - other.bytes, self.inodes - other.inodes)


@dataclass(frozen=True, slots=True)
class Share:
    """A part of a disk's size, as in `25%`."""

    percent: float

    def __str__(self) -> str:
        return f"{self.percent:g}%"


FreeMin = int | Share | Literal["auto"]


@dataclass(frozen=True, slots=True)
class Disk:
    """The size and free space of a file system at one moment. Space reserved for root counts as used, as it does for a
    kubelet.
    """

    device: int
    total: Space
    free: Space

    @classmethod
    def of(cls, directory: Path) -> Disk:
        """The file system of a directory, or of its nearest parent that exists. Raises `OSError`.

        In a pod, a host directory that is not mounted does not exist. The result then describes the container's root
        file system, which is on the disk of containerd's snapshots.
        """
        path = next(each for each in (directory, *directory.parents) if os.path.exists(each))  # noqa: PTH110
        found = os.statvfs(path)
        total = Space(found.f_blocks * found.f_frsize, found.f_files)
        free = Space(
            found.f_bavail * found.f_frsize if total.bytes else UNLIMITED, found.f_favail if total.inodes else UNLIMITED
        )
        return cls(os.stat(path).st_dev, total, free)  # noqa: PTH116

    def bytes_of(self, amount: int | Share) -> int:
        """How many bytes a size or a share is on this disk."""
        return int(self.total.bytes * amount.percent / 100) if isinstance(amount, Share) else amount


def has_kubelet() -> bool:
    """Whether this process runs in a pod, or on a machine with a kubelet."""
    return "KUBERNETES_SERVICE_HOST" in os.environ or os.path.exists(KUBELET_SOCKET)  # noqa: PTH110 (never raises)


def _measured(directory: Path | Disk) -> Disk:
    return directory if isinstance(directory, Disk) else Disk.of(directory)
