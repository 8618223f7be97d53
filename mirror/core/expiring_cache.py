"""Bounded maps whose entries expire on the event loop's clock, which a simulation replaces."""

import asyncio
from typing import TYPE_CHECKING, Final

from cachetools import TTLCache

if TYPE_CHECKING:
    from collections.abc import Hashable


ENTRIES_MAX: Final = 4096


def expiring_cache[T](keep_s: float, entries_max: int = ENTRIES_MAX) -> TTLCache[Hashable, T]:
    """Return a map whose entries expire after `keep_s`. If it is full, the least recently used entry is evicted."""
    return TTLCache(entries_max, keep_s, lambda: asyncio.get_running_loop().time())
