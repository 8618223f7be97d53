"""Limits a process's CPU, tasks or memory with Linux cgroups (v1 or v2)."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.lab.requirements import skip_or_fail

ROOT = Path("/sys/fs/cgroup")
UNIFIED = (ROOT / "cgroup.controllers").exists()
PERIOD_US = 100_000


def can_limit(controller: str) -> bool:
    """Return whether this user can create cgroups for the controller `cpu`, `pids` or `memory`."""
    if UNIFIED and controller not in (ROOT / "cgroup.subtree_control").read_text().split():
        return False
    return os.access(_groups(controller) / "cgroup.procs", os.W_OK)


@contextmanager
def cpu_share(pid: int, part: float) -> Iterator[None]:
    """Limit the process `pid` and its new children to `part` of one core in total, as on a busy node."""
    with _group("cpu", pid) as group:
        quota_us = int(part * PERIOD_US)
        if UNIFIED:
            (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
        else:
            (group / "cpu.cfs_quota_us").write_text(str(quota_us))
        (group / "cgroup.procs").write_text(str(pid))
        yield


@contextmanager
def task_limit(pid: int, more: int) -> Iterator[None]:
    """Allow the process `pid` only `more` tasks than it has now, as in a pod that is at its pids limit."""
    with _group("pids", pid) as group:
        (group / "cgroup.procs").write_text(str(pid))
        (group / "pids.max").write_text(str(int((group / "pids.current").read_text()) + more))
        yield


@contextmanager
def memory_limit(name: str, limit_bytes: int) -> Iterator[tuple[str, ...]]:
    """Yield a command prefix that runs the command under a memory limit, as in a container.

    Without the memory controller the prefix is empty, because the scenes that use it are not about the limit.
    """
    if not can_limit("memory"):
        yield ()
        return
    with _group("memory", name) as group:
        (group / ("memory.max" if UNIFIED else "memory.limit_in_bytes")).write_text(str(limit_bytes))
        yield "sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")


def cpu_s(pid: int) -> float:
    """Return the CPU seconds that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _groups(controller: str) -> Path:
    return ROOT if UNIFIED else ROOT / controller


def _own_group(controller: str) -> Path:
    """Return a group that accepts processes. In a container with cgroup v2, the root group does not."""
    if not UNIFIED:
        return ROOT / controller
    return ROOT / Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()


@contextmanager
def _group(controller: str, name: int | str) -> Iterator[Path]:
    """Create a temporary cgroup. On exit, move its processes out and remove it."""
    if not can_limit(controller):
        skip_or_fail(f"this test needs root and the {controller} controller (in a container: .ci/enable-cgroups)")
    group = _groups(controller) / f"skvaller-{controller}-{os.getpid()}-{name}"
    group.mkdir()
    try:
        yield group
    finally:
        for each in (group / "cgroup.procs").read_text().split():
            (_own_group(controller) / "cgroup.procs").write_text(each)
        group.rmdir()
