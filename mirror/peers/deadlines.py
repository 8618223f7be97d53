"""Deadlines for peers that allow for this agent's own lag (`mirror.peers.health`), and the timer that measures it."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from mirror.peers.health import Health

RESOLUTION_S: Final = 0.002
"""Event loops round timers to milliseconds."""


class Deadlines:
    """Starts deadlines. It measures the event loop's lag only while one is running, so an idle agent stays idle."""

    def __init__(self, health: Health) -> None:
        self.health = health
        self._running = 0
        self._poll_at: float | None = None

    def after(self, seconds: float, expired: Callable[[], object]) -> Deadline:
        """Call `expired` after `seconds` and the allowance, unless the deadline is cancelled before."""
        self._running += 1
        if self._poll_at is None:
            self._poll_later()
        return Deadline(seconds, expired, self._allowance_s, self._ended)

    @asynccontextmanager
    async def timeout(self, seconds: float) -> AsyncGenerator[Deadline, None]:
        """As `asyncio.timeout`, with the allowance added."""
        async with asyncio.timeout(None) as limit:
            deadline = self.after(seconds, lambda: limit.reschedule(asyncio.get_running_loop().time()))
            try:
                yield deadline
            finally:
                deadline.cancel()

    def _ended(self) -> None:
        self._running -= 1

    def _allowance_s(self, now: float) -> float:
        """After a stall, a deadline can come due before the poll that would have measured it."""
        self._measure(now)
        return self.health.allowance_s(now)

    def _measure(self, now: float) -> None:
        if self._poll_at is not None and now > self._poll_at:
            self.health.lagged(now - self._poll_at, now)
            self._poll_at = now

    def _poll_later(self) -> None:
        loop, poll_s = asyncio.get_running_loop(), self.health.timing.lag_poll_s
        self._poll_at = loop.time() + poll_s
        loop.call_later(poll_s, self._poll)

    def _poll(self) -> None:
        self._measure(asyncio.get_running_loop().time())
        self._poll_at = None
        if self._running:
            self._poll_later()


class Deadline:
    """One running deadline; `seconds` is its length without the allowance."""

    def __init__(
        self,
        seconds: float,
        expired: Callable[[], object],
        allowance_s: Callable[[float], float],
        ended: Callable[[], None],
    ) -> None:
        self.seconds = seconds
        self._expired = expired
        self._allowance_s = allowance_s
        self._ended = ended
        self._loop = asyncio.get_running_loop()
        self._began_at = self._loop.time()
        self._timer: asyncio.TimerHandle | None = self._loop.call_later(seconds, self._check)

    def change(self, seconds: float) -> None:
        """Give it another length, counted from its start. This does nothing once it has ended."""
        if self._timer is not None:
            self.seconds = seconds
            self._timer.cancel()
            self._timer = self._loop.call_at(self._began_at + seconds, self._check)

    def cancel(self) -> None:
        """End it without a call."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._ended()

    def _check(self) -> None:
        now = self._loop.time()
        left_s = self._began_at + self.seconds + self._allowance_s(now) - now
        if left_s > RESOLUTION_S:
            self._timer = self._loop.call_later(left_s, self._check)
        else:
            self.cancel()
            self._expired()
