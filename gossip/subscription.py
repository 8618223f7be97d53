"""Lets tasks wait for changes of a node: for a condition (`Waiters`), or for the next event (`Subscription`)."""

import asyncio
import weakref
from collections.abc import Callable
from typing import Self

from gossip.errors import NotRunningError
from gossip.protocol.replica import Replica
from gossip.state.events import Event


class Waiters:
    """The tasks that wait for a condition on one node's state.

    `check_running` raises if the node has failed or was closed, which ends a wait whose condition is false.
    """

    def __init__(self, check_running: Callable[[], None]) -> None:
        self._check_running = check_running
        self._conditions: dict[asyncio.Future[None], Callable[[], object]] = {}

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until `condition` returns a true value. It is called after each input to the node, so keep it cheap."""
        while not condition():
            self._check_running()
            woken = asyncio.get_running_loop().create_future()
            self._conditions[woken] = condition
            try:
                await woken
            finally:
                del self._conditions[woken]

    def wake(self, *, stopped: bool = False) -> None:
        """Wake the tasks whose condition is true, or all tasks if the node has `stopped`."""
        for woken, condition in self._conditions.items():
            if not woken.done() and (stopped or condition()):
                woken.set_result(None)


class Subscription:
    """An async iterator over a node's events, from `Node.events`, or with a `key` from `Node.watch`.

    The iteration ends when the node or the subscription is closed, and raises the node's error if it has failed. Events
    that are already queued come first. Cancelling a wait loses no event. A subscription that is no longer referenced
    closes itself.
    """

    def __init__(self, replica: Replica, waiters: Waiters, limit: int, key: bytes | None = None) -> None:
        if limit < 1:
            raise ValueError(f"limit is {limit}, but must be at least 1")
        self._waiters = waiters
        self._queue = replica.subscribe(limit, key)
        self._unsubscribe = weakref.finalize(self, replica.unsubscribe, self._queue)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        try:
            await self._waiters.until(self._can_continue)
        except NotRunningError:
            raise StopAsyncIteration from None
        if (event := self._queue.pop()) is None:
            raise StopAsyncIteration
        return event

    def pending(self) -> list[Event]:
        """Remove and return all events that are available without waiting."""
        return list(iter(self._queue.pop, None))

    def close(self) -> None:
        """Stop collecting events."""
        self._unsubscribe()
        self._waiters.wake()

    def _can_continue(self) -> bool:
        return self._queue.ready or not self._unsubscribe.alive
