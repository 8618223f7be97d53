"""A semaphore that is fair between clients.

A permit is called a *turn*. The next turn goes to the waiting client that currently holds the fewest.
"""

import asyncio
from collections import Counter, deque
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Hashable

CLIENT: Final[ContextVar[str]] = ContextVar("client", default="")
"""The address of the client that this task works for."""


class FairSemaphore:
    """Grants at most `total_max` turns at a time, and at most `per_client_max` of them to one client."""

    def __init__(self, total_max: int, per_client_max: int) -> None:
        self._total_max = total_max
        self._per_client_max = per_client_max
        self._turns: dict[Hashable, _Turn] = {}
        self._running: Counter[str] = Counter()
        self._queues: dict[str, deque[_Turn]] = {}  # by client; one that gets a turn moves to the end

    @asynccontextmanager
    async def take(self, key: Hashable = None) -> AsyncIterator[None]:
        """Wait for a turn, and hold it until the context ends.

        Callers with the same `key` share one turn. It waits in the queue of each caller's client (`CLIENT`), and is
        charged to the client from whose queue it starts. It ends when the last of the callers has left.
        """
        key = object() if key is None else key
        turn = self._turns.setdefault(key, _Turn())
        turn.users += 1
        try:
            if turn.client is None:
                self._queues.setdefault(CLIENT.get(), deque()).append(turn)
                self._start_next()
                await turn.started.wait()
            yield
        finally:
            turn.users -= 1
            if not turn.users:
                del self._turns[key]
                if turn.client is not None:
                    self._running -= Counter([turn.client])  # this also deletes a count of zero
                    self._start_next()

    def _start_next(self) -> None:
        while self._queues and self._running.total() < self._total_max:
            client = min(self._queues, key=self._running.__getitem__)
            if self._running[client] >= self._per_client_max:
                return
            queue = self._queues.pop(client)
            turn = queue.popleft()
            if queue:
                self._queues[client] = queue
            # Skip a turn whose callers have all left, or that has already started from another client's queue.
            if turn.users and turn.client is None:
                turn.client = client
                self._running[client] += 1
                turn.started.set()


@dataclass(slots=True)
class _Turn:
    users: int = 0
    client: str | None = None
    """The client that the turn is charged to, or None until it starts."""
    started: asyncio.Event = field(default_factory=asyncio.Event)
