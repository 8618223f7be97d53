"""The control groups (cgroup v1) that limit and count the CPU time of a run."""

import time
from contextlib import suppress
from pathlib import Path

CONTROLLERS = Path("/sys/fs/cgroup/cpu"), Path("/sys/fs/cgroup/cpuacct")
QUOTA_US = 5000
"""The CPU time that a group may use without a pause. With less, agents would evict each other's caches more often."""
PERIOD_US_MIN, PERIOD_US_MAX, QUOTA_US_MIN = 1000, 1_000_000, 1000
"""The kernel's limits."""
CORES_MIN = QUOTA_US_MIN / PERIOD_US_MAX


class Group:
    """A control group, which is created if it does not exist."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.directories = self._cpu, self._accounts = [controller / name for controller in CONTROLLERS]
        for directory in self.directories:
            directory.mkdir(exist_ok=True)

    def child(self, name: str) -> Group:
        return Group(f"{self.name}/{name}")

    def add(self, pid: int) -> None:
        for directory in self.directories:
            (directory / "cgroup.procs").write_text(str(pid))

    def pids(self) -> list[int]:
        return [int(pid) for pid in (self._cpu / "cgroup.procs").read_text().split()]

    def cpu_s(self) -> float:
        """The CPU time that the group and its children have used."""
        return int((self._accounts / "cpuacct.usage").read_text()) / 1e9

    def set_weight(self, shares: int) -> None:
        (self._cpu / "cpu.shares").write_text(str(shares))

    def set_quota(self, cores: float) -> None:
        period_us = min(max(QUOTA_US / cores, PERIOD_US_MIN), PERIOD_US_MAX)
        for name, value in (("period", period_us), ("quota", max(period_us * cores, QUOTA_US_MIN))):
            file = self._cpu / f"cpu.cfs_{name}_us"
            if int(file.read_text()) != round(value):  # each write refills the quota
                file.write_text(str(round(value)))

    def remove(self) -> None:
        """Remove the group and its children, as soon as their processes have ended."""
        for file in self._cpu.rglob("cpu.cfs_quota_us"):  # a killed process needs CPU to exit
            file.write_text("-1")
        for top in self.directories:
            while top.exists():
                for file in sorted(top.rglob("tasks"), key=lambda file: -len(file.parts)):
                    with suppress(OSError):
                        file.parent.rmdir()
                time.sleep(0.2)
