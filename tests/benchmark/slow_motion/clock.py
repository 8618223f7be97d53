"""Sets the factor of the slowed clock, which all processes of a run share through `clock.c`."""

import asyncio
import ctypes
import mmap
import os
import struct
import subprocess
import time
from pathlib import Path

HEAD, CHANGE, CHANGES = struct.Struct("qd"), struct.Struct("4d"), 8
"""The layout of `struct schedule`."""
NOTICE_S, NOTICE_REAL_S = 0.031, 1.05
"""How far ahead a change is announced. These exceed the library's `PART_S` and `PART_REAL_S`."""


def build(work: Path) -> dict[str, str]:
    """Create a clock at normal speed in `work`, and return the environment variables that make a process use it."""
    library, schedule, now = work / "clock.so", work / "clock", time.monotonic()
    subprocess.run(["gcc", "-O2", "-shared", "-fPIC", "-o", library, Path(__file__).with_suffix(".c")], check=True)
    schedule.write_bytes(HEAD.pack(0, time.time() - now) + CHANGE.pack(now, now, 1, 1) * CHANGES)
    return {"LD_PRELOAD": str(library), "SLOW_CLOCK": str(schedule)}


class Clock:
    """The clock that this process uses. `time.monotonic` returns the slowed time, and `real_now` the machine's."""

    def __init__(self) -> None:
        self.factor = 1.0
        self.real_now = ctypes.CDLL(None).real_now
        self.real_now.restype = ctypes.c_double
        with Path(os.environ["SLOW_CLOCK"]).open("r+b") as file:
            self._schedule = mmap.mmap(file.fileno(), 0)

    async def change(self, factor: float) -> None:
        """Announce a new factor, and return when it takes effect. Calls must not overlap."""
        current, unix_offset = HEAD.unpack_from(self._schedule)
        real, slowed, _, before = CHANGE.unpack_from(self._schedule, HEAD.size + CHANGE.size * current)
        notice_s = max(NOTICE_REAL_S, NOTICE_S * before if factor < before else 0)
        at, current = self.real_now() + notice_s, (current + 1) % CHANGES
        slowed += (at - real) / before
        CHANGE.pack_into(self._schedule, HEAD.size + CHANGE.size * current, at, slowed, before, factor)
        self._schedule[: HEAD.size] = HEAD.pack(current, unix_offset)  # `pack_into` would first write zeros
        await asyncio.sleep(slowed - time.monotonic())
        self.factor = factor
