"""Detects a very slow path to a peer by fetching the same sample from that peer and from another one.

A low rate alone proves little: this node's link may be full, its machine busy, or the whole network slow. A
simultaneous download from another peer is affected in the same way, so it serves as the baseline.

The agent no longer uses this module. It remains for programs that were written against an earlier release.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

TIMES: Final = 16
"""The factor by which a sample must take longer than the other peer's for the path to count as slow.

Nodes that are merely busy differ by less.
"""
ENOUGH_S: Final = 0.5
"""The shortest time limit for a sample, however fast the other peer is. It corresponds to 130 kB/s."""
ALONE_S: Final = 2.0
"""The longest time limit for a sample, which also applies if there is no other peer. It corresponds to 32 kB/s."""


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

    baseline = None
    try:
        async with asyncio.timeout(ALONE_S) as limit:
            if other is not None:
                baseline = asyncio.create_task(set_limit(limit, other))
            await fetch(name)
    except TimeoutError:
        message = f"it gave too little in {clock() - began:.1f} s"
        raise SlowError(message if other is None else f"{message}, and {other} enough") from None
    finally:
        if baseline is not None:
            baseline.cancel()
