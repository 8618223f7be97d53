"""Work that is due at the next tick, all of it done by one thread in one round.

On slow links each connection has some bytes at each tick, and to hand them to a thread one by one costs several times
what the bytes do. The thread runs while there is such work, and wakes the event loop once a round.
"""

from __future__ import annotations

import asyncio
import threading
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from mirror.core.threads import NoThreadError
from mirror.core.ticks import to_tick

if TYPE_CHECKING:
    from collections.abc import Callable


@dataclass(slots=True, eq=False)
class _Job:
    work: Callable[[], int]
    rounds_left: int
    done: asyncio.Future[None]
    result: int | BaseException = 0
    is_told: bool = False


class Rounds:
    """A round every `tick_s` seconds, for one event loop."""

    def __init__(self, tick_s: float) -> None:
        self._tick_s = tick_s
        self._lock = threading.Lock()
        self._jobs: list[_Job] = []
        self._is_running = False

    async def run(self, work: Callable[[], int], period_s: float) -> int:
        """Do work that blocks at the next multiple of a period; what it returns or raises. Raises `NoThreadError`.

        When this ends, also by a cancellation, the work is done or will never begin.
        """
        loop = asyncio.get_running_loop()
        rounds = max(1, round(to_tick(period_s) / self._tick_s))
        job = _Job(work, rounds, loop.create_future())
        with self._lock:
            if not self._is_running:
                self._start(loop)
            self._jobs.append(job)
        try:
            await job.done
        except asyncio.CancelledError:
            await self._withdraw(job)
            raise
        if isinstance(job.result, BaseException):
            try:
                raise job.result
            finally:
                job.result = 0  # its traceback leads back here
        return job.result

    def _start(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            threading.Thread(target=self._go_round, args=(loop,), name="rounds", daemon=True).start()
        except (RuntimeError, MemoryError) as error:
            raise NoThreadError(f"no thread can be had: {error}") from error
        self._is_running = True

    async def _withdraw(self, job: _Job) -> None:
        with self._lock:
            if job in self._jobs:
                self._jobs.remove(job)
                return
        if not job.is_told:
            job.done = asyncio.get_running_loop().create_future()
            await job.done

    def _go_round(self, loop: asyncio.AbstractEventLoop) -> None:
        while True:
            time.sleep(to_tick(self._tick_s))
            with self._lock:
                if not self._jobs:
                    self._is_running = False
                    return
                for job in self._jobs:
                    job.rounds_left -= 1
                due = [job for job in self._jobs if not job.rounds_left]
                self._jobs = [job for job in self._jobs if job.rounds_left]
            for job in due:
                try:
                    job.result = job.work()
                except BaseException as error:  # noqa: BLE001 (it is raised to who waits)
                    job.result = error
            if due:
                loop.call_soon_threadsafe(_tell, due)


def _tell(jobs: list[_Job]) -> None:
    for job in jobs:
        job.is_told = True
        if not job.done.done():
            job.done.set_result(None)
