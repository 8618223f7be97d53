"""The one way in which tests wait for something to happen."""

import asyncio
import inspect
import time

PATIENCE_S = 60.0
"""A condition that holds ends the wait at once, so a long limit costs nothing and survives a loaded machine."""
HANG_S = 20.0
"""The limit for a wait that has to end before a timer of 30 s or more would end it for another reason."""
POLL_S_MIN, POLL_S_MAX = 0.001, 0.02
IDLE_FACTOR, IDLE_S_MAX = 4, 0.1
"""A poll that starts a program or scrapes an agent is followed by a longer pause, which leaves CPU for other tests."""


async def until(condition, within_s=PATIENCE_S):
    """Poll a function or coroutine function until its result is true, and return that result. Raises `TimeoutError`.

    The last poll starts after the limit, so a pause of the whole machine cannot fail a condition that holds.
    """
    deadline, pause_s = time.monotonic() + within_s, POLL_S_MIN
    while True:
        polled_at = time.monotonic()
        is_last = polled_at > deadline
        result = condition()
        if inspect.isawaitable(result):
            result = await asyncio.wait_for(result, max(within_s, PATIENCE_S))
        if result:
            return result
        if is_last:
            raise TimeoutError(f"{getattr(condition, '__qualname__', condition)} is {result!r} after {within_s} s")
        await asyncio.sleep(max(pause_s, min(IDLE_FACTOR * (time.monotonic() - polled_at), IDLE_S_MAX)))
        pause_s = min(2 * pause_s, POLL_S_MAX)
