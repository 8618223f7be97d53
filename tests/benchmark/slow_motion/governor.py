"""Keeps the clock just slow enough that every agent can use its whole CPU quota.

A fixed factor would waste hours while the agents only wait, and would starve them when another program takes the
machine's CPU. So the governor compares the CPU that the run uses with a *budget* of real cores, and adjusts the factor.

It learns the budget from a *canary*, a process that has an agent's quota and always tries to use it. If the canary gets
less, a busy agent does too, and the budget is lowered. Each scene prints what the canary got.
"""

import asyncio
import os
import subprocess
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from mirror.core.cpu import read_usage
from tests.benchmark.slow_motion.clock import Clock
from tests.benchmark.slow_motion.groups import CORES_MIN, Group

INTERVAL_REAL_S_MIN = 1.0
CANARY_SHARE_MIN = 0.8
"""The share of its quota below which the canary is starved. The scheduler's ticks cause smaller differences."""
MACHINE_SHARE_MAX = 0.8
OWN_LOAD_MAX = 0.7
"""The share of the time for which this thread, which plays the registry and all runtimes, may be busy."""
SPEED_UP_MAX = 1.4
"""How much faster the clock may get in one step. A lull in a rollout is often followed by a burst."""
CHANGE_MIN = 0.15


@dataclass(frozen=True)
class Phase:
    """How closely the governor follows the load. It measures for `interval_s` on the slowed clock."""

    interval_s: float
    factor_min: float


MEASURING = Phase(interval_s=0.04, factor_min=15)
"""The interval has several periods of a quota. With a faster clock, a burst would end before the governor reacts."""
STARTING = Phase(interval_s=0.1, factor_min=3)
RESTING = Phase(interval_s=1, factor_min=2)
"""Idle agents all wake at the same moments, and the clock need not slow down for that."""


class Governor:
    """Controls the clock of the run in `group`, whose agents have `cores` each.

    `apply` slows the links and the quotas by a factor. Without `slows`, the clock keeps its normal speed.
    """

    def __init__(self, group: Group, cores: float, apply: Callable[[float], None], *, slows: bool) -> None:
        self.clock = Clock()
        self._group, self._cores, self._apply, self._slows = group, cores, apply, slows
        self._budget_max = MACHINE_SHARE_MAX * len(os.sched_getaffinity(0))
        self._budget = self._budget_max / 2
        self._canary = group.child("canary")
        if slows:
            self._canary.add(subprocess.Popen(["sh", "-c", "while :; do :; done"]).pid)

    def canary_s(self) -> float:
        """A time that advances as fast as the slowed clock, for as long as the canary gets its whole quota."""
        return self._canary.cpu_s() / self._cores

    @asynccontextmanager
    async def running(self, phase: Phase, busy_agents: float) -> AsyncIterator[None]:
        """Govern during the block, at whose start `busy_agents` are expected to use their whole quota."""
        if not self._slows:
            self._apply(1.0)
            yield
            return
        await self._change(max(phase.factor_min, busy_agents * self._cores / self._budget))
        done = asyncio.Event()  # cancelling could interrupt a change of the clock
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._govern(phase, done))
            yield
            done.set()

    async def _govern(self, phase: Phase, done: asyncio.Event) -> None:
        while not done.is_set():
            before, factor = self._counters(), self.clock.factor
            with suppress(TimeoutError):
                async with asyncio.timeout(max(phase.interval_s, INTERVAL_REAL_S_MIN / factor)):
                    await done.wait()
                return
            slowed_s, canary_s, cpu_s, own_s = (new - old for new, old in zip(self._counters(), before, strict=True))
            real_s, share = slowed_s * factor, canary_s / slowed_s
            used = cpu_s / real_s
            if share < CANARY_SHARE_MIN:
                self._budget = max(0.7 * self._budget, 0.9 * min(self._budget, used))
                load = 1.1 / max(share, 0.3)
            else:
                self._budget = min(self._budget * 1.1, self._budget_max)
                load = used / self._budget
            wanted = max(phase.factor_min, factor * max(load, own_s / real_s / OWN_LOAD_MAX, 1 / SPEED_UP_MAX))
            if abs(wanted / factor - 1) > CHANGE_MIN:
                await self._change(wanted)

    def _counters(self) -> tuple[float, ...]:
        own = read_usage()
        return time.monotonic(), self.canary_s(), self._group.cpu_s(), own.ran_s + own.waited_s

    async def _change(self, factor: float) -> None:
        factor = min(factor, self._cores / CORES_MIN)  # on a slower clock, agents would get more than their quota
        await self.clock.change(factor)
        self._canary.set_quota(self._cores / factor)
        self._apply(factor)
