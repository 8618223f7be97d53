"""Limits the requests that wait on one port, so that a hanging registry does not take all its connections.

At the limit, the oldest request for the registry with the most waiters gets a 503. Its runtime then goes to that
registry itself.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError

if TYPE_CHECKING:
    from collections.abc import Iterator

WAITING_MAX: Final = 512
"""A quarter of a port's connections (`mirror.core.http_server.request_limits`), and more than a node's pulls need: a
runtime requests three layers of an image at a time.
"""

log = logging.getLogger("mirror.server.crowd")


class Crowd:
    """The waiting requests, by registry."""

    def __init__(self) -> None:
        self._waiting: dict[str, list[asyncio.Timeout]] = {}  # the oldest comes first

    @contextmanager
    def wait(self, registry: str, limit: asyncio.Timeout) -> Iterator[None]:
        """Count a request as waiting. Enter `limit` inside this block. Raises `UnavailableError` if it is evicted."""
        waiting = self._waiting.setdefault(registry, [])
        waiting.append(limit)
        if (count := sum(map(len, self._waiting.values()))) > WAITING_MAX:
            self._evict(count)
        try:
            yield
        except TimeoutError as error:
            if limit not in waiting:
                raise UnavailableError(f"too many requests wait, and most of them for {registry}") from error
            raise
        finally:
            if limit in waiting:
                self._remove(registry, limit)

    def _evict(self, count: int) -> None:
        registry, waiting = max(self._waiting.items(), key=lambda item: len(item[1]))
        log.warning(
            "%d requests are waiting, %d of them for %s: the oldest of those falls back to the registry",
            count,
            len(waiting),
            registry,
        )
        limit = waiting[0]
        self._remove(registry, limit)
        if not limit.expired():  # the oldest request may be timing out by itself
            limit.reschedule(asyncio.get_running_loop().time())

    def _remove(self, registry: str, limit: asyncio.Timeout) -> None:
        self._waiting[registry].remove(limit)
        if not self._waiting[registry]:
            del self._waiting[registry]
