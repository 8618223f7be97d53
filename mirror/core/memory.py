"""Reads how much more memory this process may use before its control group kills or throttles it.

The group's own figure for its usage is no help, because it includes the page cache of served layers. That cache fills
any limit, and the kernel reclaims it when necessary.
"""

import mmap
from math import inf
from pathlib import Path

from mirror.core.paths import exists


def read_headroom_bytes(root: Path = Path("/sys/fs/cgroup"), process: Path = Path("/proc/self")) -> float:
    """Return the memory limit minus the resident memory: infinity without a limit, and 0 if either is unknown."""
    try:
        resident_bytes = int((process / "statm").read_text().split()[1]) * mmap.PAGESIZE
        return max(0, _read_limit_bytes(root, (process / "cgroup").read_text()) - resident_bytes)
    except OSError, ValueError, LookupError:
        return 0


def _read_limit_bytes(root: Path, memberships: str) -> float:
    """Return the lowest limit of the process's group and its ancestors, with cgroup version 1 or 2.

    A container may see only its own group, directly at the mount point, although `memberships` has its path on the
    host. The search therefore skips files that do not exist.
    """
    lines = (line.split(":", 2) for line in memberships.splitlines())
    paths = {name: Path(path.lstrip("/")) for _, controllers, path in lines for name in controllers.split(",")}
    if "memory" in paths:
        mount = root / "memory"
        group = paths["memory"]
        names = ["memory.limit_in_bytes"]
    else:
        mount = root
        group = paths[""]
        names = ["memory.max", "memory.high"]
    if not exists(mount / "cgroup.procs"):  # the groups are not mounted, which hides any limit
        return 0
    files = (mount / each / name for each in (group, *group.parents) for name in names)
    limits = (file.read_text().strip() for file in files if exists(file))
    return min((int(limit) for limit in limits if limit != "max"), default=inf)
