"""Whether the path to a peer carries next to nothing: the same sample is fetched from it and from another peer.

A rate alone says little: this node's own link may be full, its machine busy, or the whole network slow. What another
peer gives at the same moment goes through all of that as well.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

TIMES: Final = 16
"""A path that takes so many times as long as another is slow. Busy nodes differ by less."""
ENOUGH_S: Final = 0.5
"""A sample within this time is right, whatever others do: the path gives 130 kB/s."""
ALONE_S: Final = 2.0
"""The same where there is no other to compare with: 32 kB/s."""


class SlowError(UnavailableError):
    """A path carries next to nothing."""


async def compare(fetch: Callable[[str], Awaitable[None]], name: str, other: str | None) -> None:
    """Fetch a sample from the peer `name`, in a time that `other` sets.

    Raises `SlowError` when it is late, and `UnavailableError` as `fetch` does.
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
