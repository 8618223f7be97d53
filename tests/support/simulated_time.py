"""An event loop whose clock jumps ahead whenever all tasks are waiting, so that sleeps take no real time.

Use it for code that does not communicate through sockets. A run that would wait forever fails immediately.
"""

import asyncio
import math
import selectors
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future
from typing import Any


class SimulatedLoop(asyncio.SelectorEventLoop):
    """An event loop with a simulated clock that starts at 0."""

    def __init__(self) -> None:
        self._now = 0.0
        super().__init__(_Jumping(self))

    def time(self) -> float:
        """Return the simulated time in seconds."""
        return self._now

    def jump(self, seconds: float) -> None:
        """Advance the clock."""
        self._now += seconds
        # After half a year, adding a nanosecond changes no float, so asyncio would never find a timer due.
        self._clock_resolution = max(self._clock_resolution, math.ulp(self._now))

    def run_in_executor[T](self, _executor: Executor | None, work: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        """Do blocking work at once. The clock would not wait for a thread, so results would depend on the machine.

        The loop must have no default executor either, because asyncio starts a thread to shut it down.
        """
        result: Future[T] = Future()
        try:
            result.set_result(work(*args))
        except Exception as error:  # noqa: BLE001
            result.set_exception(error)
        return asyncio.wrap_future(result, loop=self)


class _Jumping(selectors.DefaultSelector):
    """A selector that advances the clock by the timeout instead of blocking."""

    def __init__(self, loop: SimulatedLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(0)
        if not ready:
            assert timeout is not None, "deadlock: all tasks are waiting, and no timer is set"
            self._loop.jump(max(0.0, timeout))
        return ready


def run[T](scene: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in simulated time."""
    with asyncio.Runner(loop_factory=SimulatedLoop) as runner:
        return runner.run(scene)
