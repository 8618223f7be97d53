"""Lets CI jobs share a request and its response, so that the registry's load does not grow with the number of jobs."""

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Hashable


class SingleFlight[T]:
    """Runs one call for each key at a time. A call continues when its callers stop waiting."""

    def __init__(self) -> None:
        self._running: dict[Hashable, asyncio.Task[T]] = {}

    async def run(self, key: Hashable, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Start `call` unless a call for `key` is already running.

        Return the running call's result, or raise its error.
        """
        task = self._running.get(key)
        if task is None:
            task = self._running[key] = asyncio.create_task(call())
            task.add_done_callback(partial(self._ended, key))
        await asyncio.wait([task])
        return task.result()

    def _ended(self, key: Hashable, task: asyncio.Task[T]) -> None:
        del self._running[key]
        if not task.cancelled():
            task.exception()  # asyncio would log an error that no caller is left to retrieve
