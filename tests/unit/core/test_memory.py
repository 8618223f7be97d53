"""The memory limit is read from both versions of cgroups, in containers and in services."""

import mmap
from math import inf

import pytest

from mirror.core.memory import read_headroom_bytes

LIMIT, PAGES = 256 * 2**20, 1000
LEFT = LIMIT - PAGES * mmap.PAGESIZE
V1, V2 = {"memory/cgroup.procs": ""}, {"cgroup.procs": ""}
CASES = {
    "a container, v2": ("0::/", V2 | {"memory.max": LIMIT, "memory.high": "max"}, LEFT),
    "a service in a limited slice": ("0::/a/b", V2 | {"a/memory.max": LIMIT, "a/b/memory.max": "max"}, LEFT),
    "throttled below the limit": ("0::/a", V2 | {"a/memory.max": 2 * LIMIT, "a/memory.high": LIMIT}, LEFT),
    "no limit": ("0::/a", V2 | {"a/memory.max": "max"}, inf),
    "a container, v1": ("4:memory:/kubepods/a\n0::/", V1 | {"memory/memory.limit_in_bytes": LIMIT}, LEFT),
    "a service, v1": ("4:memory:/a:b", V1 | {"memory/a:b/memory.limit_in_bytes": LIMIT}, LEFT),
    "above the limit": ("0::/", V2 | {"memory.max": 4096}, 0),
    "not mounted": ("0::/a", {}, 0),
    "no groups": ("", V2, 0),
    "malformed": ("0::/", V2 | {"memory.max": "much"}, 0),
}


@pytest.mark.parametrize(("memberships", "files", "expected"), CASES.values(), ids=CASES)
def test_the_headroom_is_the_lowest_limit_minus_the_resident_memory(tmp_path, memberships, files, expected):
    for name, text in (files | {"cgroup": memberships, "statm": f"9999 {PAGES} 1"}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert read_headroom_bytes(tmp_path, tmp_path) == expected
