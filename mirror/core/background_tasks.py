"""Owns the tasks that outlive the call that started them. The event loop itself keeps only weak references to tasks."""

import asyncio
import logging
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Coroutine


log = logging.getLogger("mirror.tasks")


class BackgroundTasks:
    """A set of running tasks. Unlike in a `TaskGroup`, one that fails ends neither the others nor their owner."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine as a task, and log its failure."""
        task = self.adopt(asyncio.create_task(work))
        task.add_done_callback(_log_failure)
        return task

    def adopt[T](self, task: asyncio.Task[T]) -> asyncio.Task[T]:
        """Keep a task whose result or failure the caller handles."""
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def wait(self) -> None:
        """Wait for the tasks that are running now."""
        if self._running:
            await asyncio.wait(self._running)

    async def aclose(self) -> None:
        """Cancel the running tasks, and wait until they have ended."""
        for task in self._running:
            task.cancel()
        await self.wait()


async def shielded[T](work: asyncio.Future[T]) -> T:
    """Like `asyncio.shield`, which would log a traceback if the work fails after its caller was cancelled."""
    if not work.done():
        work.add_done_callback(lambda _: work.cancelled() or work.exception())
        await asyncio.wait([work])
    return work.result()


def _log_failure(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()):
        log.error("a background task failed", exc_info=error)
