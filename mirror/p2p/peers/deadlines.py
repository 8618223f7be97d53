"""Timeouts for waits on peers.

`Deadlines` extends each timeout by the *allowance*: extra time while this agent's own event loop lags
(`mirror.p2p.peers.health`). `Waits` ends all waits for a peer early once the peer is known to be gone.
"""

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from mirror.p2p.peers.health import Health

RESOLUTION_S: Final = 0.002
"""The remaining time below which a deadline counts as expired. Event loops round timers to milliseconds."""


class Deadlines:
    """Starts deadlines. The event loop's lag is measured only while a deadline runs, so an idle agent stays idle."""

    def __init__(self, health: Health) -> None:
        self.health = health
        self._running: set[Deadline] = set()
        self._poll_at: float | None = None

    def after(self, seconds: float, expired: Callable[[], object]) -> Deadline:
        """Call `expired` after `seconds` plus the allowance, unless the returned deadline's `with` block ends first."""
        deadline = Deadline(seconds, expired, self._allowance_s, self._running)
        if self._poll_at is None:
            self._poll()
        return deadline

    @asynccontextmanager
    async def timeout(self, seconds: float) -> AsyncGenerator[Deadline]:
        """Raise `TimeoutError` after `seconds` plus the allowance, like `asyncio.timeout`."""
        async with asyncio.timeout(None) as limit:
            with self.after(seconds, lambda: limit.reschedule(0)) as deadline:
                yield deadline

    def _allowance_s(self, now: float) -> float:
        """Record the current lag, and return the allowance.

        The lag is how far `_poll` is overdue. It is measured here, not only in `_poll`, because after a stall a
        deadline's timer can fire first. That deadline would otherwise expire without an allowance for the stall.
        """
        if self._poll_at is not None and now > self._poll_at:
            self.health.lagged(now - self._poll_at, now)
            self._poll_at = now
        return self.health.allowance_s(now)

    def _poll(self) -> None:
        """Measure how late this timer fired, and set it again while any deadline runs."""
        loop = asyncio.get_running_loop()
        self._allowance_s(loop.time())
        self._poll_at = loop.time() + self.health.timing.lag_poll_s if self._running else None
        if self._poll_at is not None:
            loop.call_at(self._poll_at, self._poll)


class Deadline:
    """One deadline. `seconds` is its length without the allowance. It stays in the set `running` until it ends."""

    def __init__(
        self,
        seconds: float,
        expired: Callable[[], object],
        allowance_s: Callable[[float], float],
        running: set[Deadline],
    ) -> None:
        self.seconds = seconds
        self._expired = expired
        self._allowance_s = allowance_s
        self._running = running
        self._loop = asyncio.get_running_loop()
        self._began_at = self._loop.time()
        self._timer = self._loop.call_later(seconds, self._check)
        running.add(self)

    def __enter__(self) -> Deadline:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._timer.cancel()
        self._running.discard(self)

    def change(self, seconds: float) -> None:
        """Change the deadline's length to `seconds`, counted from its start. This does nothing once it has ended."""
        if self in self._running:
            self.seconds = seconds
            self._timer.cancel()
            self._timer = self._loop.call_at(self._began_at + seconds, self._check)

    def _check(self) -> None:
        now = self._loop.time()
        left_s = self._began_at + self.seconds + self._allowance_s(now) - now
        if left_s > RESOLUTION_S:
            self._timer = self._loop.call_later(left_s, self._check)
        else:
            self._running.discard(self)
            self._expired()


class Waits:
    """Tracks the tasks that wait for each peer, so that all of them can stop when one learns that the peer is gone.

    `reason` returns the error message for a peer's name.
    """

    def __init__(self, reason: Callable[[str], str]) -> None:
        self._reason = reason
        self.by_name: dict[str, set[asyncio.Timeout]] = {}

    @asynccontextmanager
    async def of(self, name: str) -> AsyncGenerator[None]:
        """Wrap a wait for the peer `name`. If `end` is called for that peer, the block raises `UnavailableError`."""
        waits = self.by_name.setdefault(name, set())
        wait = asyncio.timeout(None)
        waits.add(wait)
        try:
            async with wait:
                yield
        except TimeoutError:
            if not wait.expired():
                raise
            raise UnavailableError(self._reason(name)) from None
        finally:
            waits.discard(wait)
            if not waits and self.by_name.get(name) is waits:
                del self.by_name[name]

    def end(self, name: str) -> None:
        """End all waits for a peer."""
        for wait in self.by_name.pop(name, ()):
            wait.reschedule(0)
