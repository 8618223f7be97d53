"""A timeout that sets no timer if the coroutine finishes without suspending.

`asyncio.timeout` looks up the task and sets a timer up front, which takes as long as finding a blob in the store. Here
the coroutine runs its first step without a timer. If it suspends, the rest runs under `asyncio.timeout`, with the same
cancellation behaviour.

The agent no longer uses this module. It remains for programs that were written against an earlier release.
"""

from __future__ import annotations

import asyncio
import types
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Coroutine, Generator

    from mirror.core.http_server.waiting_limit import WaitingRequests

T = TypeVar("T")


@types.coroutine
def in_time(
    seconds: float, coroutine: Coroutine[Any, Any, T], crowd: WaitingRequests | None = None, registry: str = ""
) -> Generator[Any, Any, T]:
    """Run the coroutine and return its result. Raises `TimeoutError` if it takes longer than `seconds`.

    `crowd` limits the number of waiting requests. If the coroutine suspends, `crowd` counts it as a request that waits
    for `registry`.
    """
    try:
        awaited = coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    result = yield from _limited(asyncio.timeout(seconds), coroutine, awaited, crowd, registry)
    return result


async def _limited(
    limit: asyncio.Timeout,
    coroutine: Coroutine[Any, Any, T],
    awaited: object,
    crowd: WaitingRequests | None,
    registry: str,
) -> T:
    with crowd.wait(registry, limit) if crowd else nullcontext():
        async with limit:
            return await _rest(coroutine, awaited)


@types.coroutine
def _rest(coroutine: Coroutine[Any, Any, T], awaited: object) -> Generator[Any, Any, T]:
    """Drive a suspended coroutine: pass what it awaits to the task, and pass the outcome back to the coroutine."""
    while True:
        try:
            try:
                yield awaited
            except BaseException as error:  # noqa: BLE001 - the coroutine must receive cancellations too
                awaited = coroutine.throw(error)
            else:
                awaited = coroutine.send(None)
        except StopIteration as end:
            result: T = end.value
            return result
