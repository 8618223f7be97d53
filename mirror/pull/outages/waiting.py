"""Waits for requests to a registry in short steps (`wait_step`), and shares those requests between pulls."""

import asyncio
from typing import TYPE_CHECKING, Any, Final

from mirror.pull.policy import TAG_MOMENT_S

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Coroutine, Hashable


STEP_S: Final = 0.1
"""The default duration of one step of a wait."""
STEPS_MIN: Final = 10
"""A step that ends late counts as at most the whole wait divided by this, or as `2 * STEP_S` if that is more."""


def loop_time() -> float:
    """The event loop's clock, in seconds."""
    return asyncio.get_running_loop().time()


async def wait_step(tasks: Collection[asyncio.Task[Any]], wait_s: float, step_s: float = STEP_S) -> float:
    """Run one step of a longer wait: wait for `step_s`, or until one of the tasks ends.

    `wait_s` is the length of the whole wait. Return the seconds that the caller should count against it, which are
    normally the elapsed time. But an agent that is short of CPU cannot receive an answer, and must not mistake its own
    delay for an outage. So a step that ends late counts only up to a limit. For example, in a wait of 5 s, a step that
    took 3 s counts as 0.5 s.
    """
    before = loop_time()
    await (asyncio.wait(tasks, timeout=step_s, return_when=asyncio.FIRST_COMPLETED) if tasks else asyncio.sleep(step_s))
    return min(loop_time() - before, max(wait_s / STEPS_MIN, 2 * STEP_S))


class SharedRequests[T]:
    """Running requests by key, which pulls can share.

    A pull joins only a request that began within `TAG_MOMENT_S`, so it does not join one that has been hanging.
    """

    def __init__(self) -> None:
        self._running: dict[Hashable, tuple[float, asyncio.Task[T]]] = {}

    def find(self, key: Hashable) -> asyncio.Task[T] | None:
        """The request that a pull may join."""
        begun_at, task = self._running.get(key, (0.0, None))
        return task if task and not task.done() and loop_time() - begun_at < TAG_MOMENT_S else None

    def send(self, key: Hashable, request: Callable[[], Coroutine[Any, Any, T]]) -> asyncio.Task[T]:
        """Join a running request, or start one. The request continues even if all its pulls stop waiting."""
        if task := self.find(key):
            return task
        started = asyncio.create_task(request())
        self._running[key] = loop_time(), started
        started.add_done_callback(lambda _: self._ended(key, started))
        return started

    def _ended(self, key: Hashable, task: asyncio.Task[T]) -> None:
        if key in self._running and self._running[key][1] is task:
            del self._running[key]
        if not task.cancelled():
            task.exception()  # asyncio would log an error that no pull is left to retrieve
