"""Idle connections that wait for the next request to the same server."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Hashable


class Reusable(Protocol):
    """A connection, as far as the pool uses it."""

    def is_quiet(self) -> bool:
        """Whether it is still open and has received nothing unexpected."""
        ...

    def close(self) -> None:
        """Close it at once."""
        ...


C = TypeVar("C", bound=Reusable)


class Pool(Generic[C]):
    """Closes a connection after `idle_s`, and the oldest one when there are more than `size_max`."""

    def __init__(self, idle_s: float, size_max: int) -> None:
        self._idle_s = idle_s
        self._size_max = size_max
        self._idle: dict[C, tuple[Hashable, float]] = {}  # server and expiry, oldest first
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._idle)

    def put(self, server: Hashable, connection: C) -> None:
        """Keep a connection that is at the exact end of a response."""
        self._idle[connection] = server, asyncio.get_running_loop().time() + self._idle_s
        if self._is_closed or len(self._idle) > self._size_max:
            self._close_oldest()
        if self._timer is None:
            self._sweep()

    def take(self, server: Hashable) -> C | None:
        """Remove and return the most recently used connection to a server that is still usable."""
        for connection in [each for each, (its, _) in reversed(self._idle.items()) if its == server]:
            del self._idle[connection]
            if connection.is_quiet():
                return connection
            connection.close()
        return None

    def close(self) -> None:
        """Close the idle connections, and from now on each one that is returned."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        while self._idle:
            self._close_oldest()

    def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = None
        while self._idle and self._timer is None:
            _, expiry = next(iter(self._idle.values()))
            if expiry > loop.time():
                self._timer = loop.call_at(expiry, self._sweep)
            else:
                self._close_oldest()

    def _close_oldest(self) -> None:
        oldest = next(iter(self._idle))
        del self._idle[oldest]
        oldest.close()
