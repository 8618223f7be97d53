"""A node's own disk. It is in a sparse file, so only the bytes that a test writes use space on this machine."""

import os
import stat
from contextlib import suppress
from pathlib import Path

from tests.lab.process import run
from tests.lab.requirements import require

LOOP_MAJOR = 7
LOOP_DEVICES = 256
FILE_SYSTEMS = {
    "ext4": (
        "-m 0 -O ^has_journal,^resize_inode,sparse_super2 -E lazy_itable_init=1,nodiscard",
        "loop,nobarrier,noinit_itable",
    ),
    "xfs": ("-K", "loop"),
    "btrfs": ("-K", "loop,nobarrier"),
}
"""The flags of mkfs, and the mount options. XFS needs a disk of at least 300 MiB."""


async def mount_disk(directory: Path, size: int, file_system: str = "ext4") -> None:
    """Mount an empty disk on `directory`, which is created if necessary. The lab unmounts it when it closes."""
    require(f"mkfs.{file_system}", root=True)
    file = directory.with_suffix(".disk")
    directory.mkdir(exist_ok=True)
    with file.open("wb") as sparse:
        sparse.truncate(size)
    flags, options = FILE_SYSTEMS[file_system]
    await run(f"mkfs.{file_system}", "-q", *flags.split(), file)
    _create_loop_devices()
    await run("mount", "-o", options, file, directory)
    file.unlink()  # its space is freed when the disk is unmounted


def _create_loop_devices() -> None:
    """A container's /dev is a copy from its start, so the loop devices that the kernel adds later are missing there."""
    if " /dev devtmpfs " in Path("/proc/self/mounts").read_text():
        return
    for number in range(LOOP_DEVICES):
        with suppress(FileExistsError):
            os.mknod(f"/dev/loop{number}", stat.S_IFBLK | 0o600, os.makedev(LOOP_MAJOR, number))


def fill_disk(directory: Path, percent: float) -> None:
    """Resize a ballast file until the disk is this full."""
    with (directory / "ballast").open("ab") as ballast:
        disk = os.statvfs(directory)
        more = int(disk.f_bavail - disk.f_blocks * (1 - percent / 100)) * disk.f_frsize
        if more > 0:  # XFS wants free space for the whole range, even for what is already allocated
            os.posix_fallocate(ballast.fileno(), ballast.tell(), more)
        else:
            ballast.truncate(ballast.tell() + more)


def used_percent(directory: Path) -> float:
    """The disk's usage as a kubelet computes it."""
    disk = os.statvfs(directory)
    return 100 * (1 - disk.f_bavail / disk.f_blocks)
