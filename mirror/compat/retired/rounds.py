"""Runs blocking jobs in batches, one batch per tick, on a single thread.

On slow links every connection has only a few bytes per tick. Handing each to a thread separately costs several times as
much as processing the bytes. The thread runs only while there are jobs, and wakes the event loop once per batch.

The agent no longer uses this module. It remains for programs that were written against an earlier release.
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
    is_notified: bool = False


class Rounds:
    """Runs the jobs that are due every `tick_s` seconds. It belongs to one event loop."""

    def __init__(self, tick_s: float) -> None:
        self._tick_s = tick_s
        self._lock = threading.Lock()
        self._jobs: list[_Job] = []
        self._is_running = False

    async def run(self, work: Callable[[], int], period_s: float) -> int:
        """Run blocking `work` after about `period_s`, and return its result. Raises `NoThreadError`.

        Exceptions from `work` are propagated. When this call ends, even by cancellation, the work has finished or will
        never start.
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
                job.result = 0  # its traceback would form a reference cycle with the job
        return job.result

    def _start(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            threading.Thread(target=self._run_rounds, args=(loop,), name="rounds", daemon=True).start()
        except (RuntimeError, MemoryError) as error:
            raise NoThreadError(f"no thread can be had: {error}") from error
        self._is_running = True

    async def _withdraw(self, job: _Job) -> None:
        """Remove a job from the queue. If the thread has already taken it, wait until it has finished."""
        with self._lock:
            if job in self._jobs:
                self._jobs.remove(job)
                return
        if not job.is_notified:
            job.done = asyncio.get_running_loop().create_future()  # the cancellation has cancelled the old future
            await job.done

    def _run_rounds(self, loop: asyncio.AbstractEventLoop) -> None:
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
                except BaseException as error:  # noqa: BLE001 (`run` raises it to the caller)
                    job.result = error
            if due:
                loop.call_soon_threadsafe(_notify, due)


def _notify(jobs: list[_Job]) -> None:
    for job in jobs:
        job.is_notified = True
        if not job.done.done():
            job.done.set_result(None)
