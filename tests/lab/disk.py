"""A node's own disk: ext4 in a sparse file, so that only the bytes that a test writes use space on this machine."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

from tests.lab.process import run
from tests.lab.requirements import require

LOOP_MAJOR = 7
LOOP_DEVICES = 256


async def mount_disk(directory: Path, size: int) -> None:
    """Mount an empty disk on `directory`, which is created if necessary. The lab unmounts it when it closes."""
    require("mkfs.ext4", root=True)
    file = directory.with_suffix(".disk")
    directory.mkdir(exist_ok=True)
    with file.open("wb") as sparse:
        sparse.truncate(size)
    features = "^has_journal,^resize_inode,sparse_super2"
    await run("mkfs.ext4", "-q", "-m", "0", "-O", features, "-E", "lazy_itable_init=1,nodiscard", file)
    _create_loop_devices()
    await run("mount", "-o", "loop,nobarrier,noinit_itable", file, directory)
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
        size = ballast.tell() + int(disk.f_bavail - disk.f_blocks * (1 - percent / 100)) * disk.f_frsize
        ballast.truncate(size)
        os.posix_fallocate(ballast.fileno(), 0, size)


def used_percent(directory: Path) -> float:
    """The disk's usage as a kubelet computes it."""
    disk = os.statvfs(directory)
    return 100 * (1 - disk.f_bavail / disk.f_blocks)
