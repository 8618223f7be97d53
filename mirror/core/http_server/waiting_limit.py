"""Limits how many requests may wait on one listener, so that requests for a hanging registry do not use all its
connections. A request *waits* until its response begins.

At the limit, one request is *evicted*: the oldest of those for the registry that has the most waiting requests. It gets
a 503, and its runtime then contacts that registry directly.
"""

import asyncio
import logging
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError

if TYPE_CHECKING:
    from collections.abc import Iterator

WAITING_MAX: Final = 512
"""The maximum number of waiting requests.

This is a quarter of a listener's connections (`mirror.core.http_server.request_limits`). It is more than a node's pulls
need, because a runtime requests only three layers of an image at a time.
"""

log = logging.getLogger("mirror.server.crowd")


class WaitingRequests:
    """The waiting requests, by registry."""

    def __init__(self) -> None:
        self._waiting: dict[str, list[asyncio.Timeout]] = {}  # the oldest comes first

    @contextmanager
    def wait(self, registry: str, limit: asyncio.Timeout) -> Iterator[None]:
        """Count a request as waiting during the `with` block. Raises `UnavailableError` if the request is evicted.

        `limit` is the request's timeout, which the caller must enter inside the block. An eviction makes it expire at
        once.
        """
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
