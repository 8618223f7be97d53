"""A bounded map whose entries expire on the event loop's clock. A map without expiry is a `cachetools.FIFOCache`."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from cachetools import FIFOCache

if TYPE_CHECKING:
    from collections.abc import Hashable

T = TypeVar("T")

ENTRIES_MAX: Final = 4096


class ExpiringCache(Generic[T]):
    """A cache whose entries expire after `keep_s`. If it is full, the oldest entry is evicted."""

    def __init__(self, keep_s: float, entries_max: int = ENTRIES_MAX) -> None:
        self._keep_s = keep_s
        self._entries: FIFOCache[Hashable, tuple[float, T]] = FIFOCache(entries_max)

    def get(self, key: Hashable) -> T | None:
        """The value, or None if it is missing or has expired."""
        entry = self._entries.get(key)
        return entry[1] if entry and entry[0] > asyncio.get_running_loop().time() else None

    def put(self, key: Hashable, value: T) -> None:
        """Add or renew an entry."""
        self._entries[key] = asyncio.get_running_loop().time() + self._keep_s, value

    def discard(self, key: Hashable) -> None:
        """Remove an entry, if there is one."""
        self._entries.pop(key, None)
