"""Small objects that came whole, and were found right: for a moment they are given from memory to all who want them.

Manifests above all. To put one into a file and read it back takes longer than to fetch it.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from mirror.content.source import MemoryBody, part_in_memory
from mirror.content.verification import IN_MEMORY_BYTES_MAX

if TYPE_CHECKING:
    from mirror.content.source import Content, Request

BYTES_MAX: Final = 8 * 1024 * 1024
"""For all of them together; what comes when they are as many goes through a file."""

Key = TypeVar("Key")


class InMemory(Generic[Key]):
    """The contents, by key; each is kept for so many seconds."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._contents: dict[Key, Content] = {}
        self._unread: set[Key] = set()
        self._bytes = 0

    def keep(self, key: Key, content: Content) -> bool:
        """Keep a content that is all of its object, if it is in memory, and there is room."""
        size = len(content.body.data) if isinstance(content.body, MemoryBody) else 0
        if size != content.descriptor.size or not 0 < size <= IN_MEMORY_BYTES_MAX or self._bytes + size > BYTES_MAX:
            return False
        self._drop(key)
        self._contents[key] = content
        self._unread.add(key)
        self._bytes += size
        asyncio.get_running_loop().call_later(self._seconds, self._end, key, content)
        return True

    def find(self, key: Key) -> Content | None:
        """What is kept."""
        return self._contents.get(key)

    def open(self, key: Key, request: Request) -> Content | None:
        """The part of it that `request` wants. For those that join the first, it was in flight."""
        content = self.find(key)
        if content is None:
            return None
        positions, body = part_in_memory(_data(content), request)
        source = content.source if key in self._unread else "in_flight"
        self._unread.discard(key)
        return replace(content, positions=positions, body=body, source=source)

    def unread(self, key: Key) -> None:
        """Whoever opened it first did not want its bytes: the next is the first."""
        if key in self._contents:
            self._unread.add(key)

    def _end(self, key: Key, content: Content) -> None:
        if self.find(key) is content:
            self._drop(key)

    def _drop(self, key: Key) -> None:
        if key in self._contents:
            self._bytes -= len(_data(self._contents.pop(key)))
            self._unread.discard(key)


def _data(content: Content) -> bytes:
    assert isinstance(content.body, MemoryBody)
    return content.body.data
