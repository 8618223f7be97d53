"""Detects a very slow path to a peer by fetching the same sample from that peer and from another one.

A low rate alone proves little: this node's link may be full, its machine busy, or the whole network slow. A
simultaneous download from another peer is affected in the same way, so it serves as the baseline.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

TIMES: Final = 16
"""A path is slow if it takes this many times as long as another. Busy nodes differ by less."""
ENOUGH_S: Final = 0.5
"""A sample that arrives within this time always passes. It corresponds to 130 kB/s."""
ALONE_S: Final = 2.0
"""The time limit if there is no other peer to compare with. It corresponds to 32 kB/s."""


class SlowError(UnavailableError):
    """The path to a peer is too slow to be useful."""


async def compare(fetch: Callable[[str], Awaitable[None]], name: str, other: str | None) -> None:
    """Fetch a sample from the peer `name`, with a time limit that depends on how long `other` takes.

    Raises `SlowError` if the limit passes. `UnavailableError` from fetching `name` is propagated.
    """
    clock = asyncio.get_running_loop().time
    began = clock()

    async def set_limit(limit: asyncio.Timeout, other: str) -> None:
        with suppress(UnavailableError):
            await fetch(other)
            limit.reschedule(began + min(max(TIMES * (clock() - began), ENOUGH_S), ALONE_S))

    setting = None
    try:
        async with asyncio.timeout(ALONE_S) as limit:
            if other is not None:
                setting = asyncio.create_task(set_limit(limit, other))
            await fetch(name)
    except TimeoutError:
        little = f"it gave too little in {clock() - began:.1f} s"
        raise SlowError(little if other is None else f"{little}, and {other} enough") from None
    finally:
        if setting is not None:
            setting.cancel()
