"""One budget for the buffers of all downloads, relays and uploads of an agent.

A *share* is the memory that one of them holds. Only the start of a download ever waits for a share. What has started
takes its share at once, even beyond the limit, so nothing waits for memory while it holds a lease or has followers.

| while the shares add up to less than | an agent may |
|---|---|
| `SPARE_BYTES` | buffer more than a download or an upload needs, which is faster |
| `REGISTRY_BYTES` | start a download from a registry |
| `BYTES_MAX` | start a download from another node |

Three caches have fixed limits beside this budget, because a single large layer may fill them: the spool's files in
memory, the parallel ranges, and `mirror.p2p.transfers.in_memory`.

Connections are outside the budget too. Each open one with TLS takes 100 to 200 kB.
"""

import asyncio
from collections import deque
from contextlib import suppress
from typing import Final

BYTES_MAX: Final = 192 * 1024 * 1024
"""The limit for all shares. With the three caches and the agent itself, it fits into the chart's 512 MiB."""
REGISTRY_BYTES: Final = BYTES_MAX * 3 // 4
"""The limit for downloads from registries. If a registry hangs, its downloads leave the rest to those from peers."""
SPARE_BYTES: Final = BYTES_MAX // 4
"""The limit for optional buffers. It is enough for about eight downloads at their highest speed."""
DOWNLOAD_BYTES: Final = 1536 * 1024
"""The least that a download needs: a chunk, its encrypted copy, and OpenSSL's buffers for two connections."""


class Budget:
    """Adds up the shares in `held_bytes`, and grants the waiting ones in the order of their requests."""

    def __init__(self) -> None:
        self.held_bytes = 0
        self._queues: dict[int, deque[Share]] = {BYTES_MAX: deque(), REGISTRY_BYTES: deque()}  # by their limits

    @property
    def has_spare(self) -> bool:
        """Whether optional buffers may be filled."""
        return self.held_bytes < SPARE_BYTES

    def take(self, size: int) -> Share:
        """Return a share of `size` bytes, whatever is left."""
        share = Share(self)
        share.grant(size)
        return share

    def request_download(self, *, from_peer: bool) -> Share:
        """Return the share for a new download. If too little is left, it is granted later (`Share.wait`)."""
        share = Share(self)
        self._queues[BYTES_MAX if from_peer else REGISTRY_BYTES].append(share)
        self._grant_waiting()
        return share

    def add(self, size: int) -> None:
        """Record that a share has grown by `size` bytes, which may be negative."""
        self.held_bytes += size
        if size < 0:
            self._grant_waiting()

    def withdraw(self, share: Share) -> None:
        """Remove a waiting share from its queue."""
        for queue in self._queues.values():
            if share in queue:
                queue.remove(share)

    def _grant_waiting(self) -> None:
        for limit, queue in self._queues.items():
            while queue and self.held_bytes < limit:
                queue.popleft().grant(DOWNLOAD_BYTES)


class Share:
    """A part of the budget. Its owner calls `release`, or uses it in a `with` statement."""

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._size = 0
        self._is_released = False
        self._decided = asyncio.Event()

    def __enter__(self) -> Share:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.release()

    @property
    def is_granted(self) -> bool:
        """Whether the owner may use the memory now."""
        return self._decided.is_set() and not self._is_released

    def grant(self, size: int) -> None:
        """End the wait, with a share of `size` bytes."""
        self._decided.set()
        self.resize(size)

    async def wait(self, seconds: float) -> bool:
        """Wait until the share is granted or released, for `seconds` at most. Return whether it is granted."""
        if not self._decided.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._decided.wait()
        return self.is_granted

    def resize(self, size: int) -> None:
        """Record that the owner now holds `size` bytes. This does nothing unless the share is granted."""
        if self.is_granted:
            change = size - self._size
            self._size = size
            self._budget.add(change)

    def release(self) -> None:
        """Give the memory back, or leave the queue. This may be called more than once."""
        if not self._decided.is_set():
            self._budget.withdraw(self)
        self.resize(0)
        self._is_released = True
        self._decided.set()
