"""Refuses new pulls when the process is about to run out of file descriptors. The runtime then uses the registry.

Some descriptors stay in reserve for gossip, health probes, responses in progress, and the refusals themselves.
"""

import errno
import logging
import os
import resource
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mirror.core.content.source import Content, Request, Source
    from mirror.core.oci import Descriptor

RESERVED: Final = 64
"""The number of descriptors that new responses may not use, or a quarter of the limit if that is less."""
ANSWER_DESCRIPTORS: Final = 8
"""The most descriptors that one response needs: connections to the client and a source, their duplicates, a file and a
pipe.
"""
UNSEEN_MAX: Final = 4096
"""The margin for descriptors that the estimate misses, which are mostly idle connections. Within this distance of the
limit, the open descriptors are really counted.
"""
CONNECTIONS_SHARE: Final = 8
"""A listener's connections are limited to the descriptor limit divided by this number."""

log = logging.getLogger("mirror.server.descriptors")


def descriptor_limit() -> int:
    """Return the process's current limit of descriptors. It is read each time, because `prlimit` can change it."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return limit if limit != resource.RLIM_INFINITY else 1 << 30


class Descriptors:
    """Tracks how many file descriptors are open.

    Counting them is slow. So this class adds `ANSWER_DESCRIPTORS` to an estimate for each response, and never subtracts
    from it. When the estimate comes near the limit, a real count replaces it.
    """

    def __init__(self) -> None:
        self._used = _count_open()
        self._opening = 0  # responses that are being prepared, whose descriptors a count may still miss
        self._short = False  # whether the last response was refused, so that a shortage is logged once

    @contextmanager
    def for_answer(self) -> Iterator[None]:
        """Reserve descriptors while a response is prepared. Raises `UnavailableError` if too few are left."""
        limit = descriptor_limit()
        usable = limit - min(RESERVED, limit // 4)
        self._used += ANSWER_DESCRIPTORS
        if self._used + UNSEEN_MAX > usable:
            self._used = _count_open() + (self._opening + 1) * ANSWER_DESCRIPTORS
        was_short = self._short
        self._short = self._used > usable
        if self._short:
            if not was_short:
                log.warning(
                    "pulls are left to the registry, because only %d file descriptors may be open: raise the limit "
                    "(LimitNOFILE= of systemd, ulimit -n)",
                    limit,
                )
            raise UnavailableError("this agent has too few file descriptors left")
        self._opening += 1
        try:
            yield
        finally:
            self._opening -= 1


class WithinLimits:
    """Wraps a source, and refuses requests while file descriptors are short."""

    def __init__(self, source: Source, descriptors: Descriptors) -> None:
        self._source = source
        self._descriptors = descriptors

    async def resolve(self, request: Request) -> Descriptor:
        """Resolve a request in the wrapped source, if enough descriptors are left."""
        with self._descriptors.for_answer():
            return await self._source.resolve(request)

    async def open(self, request: Request) -> Content:
        """Open an object in the wrapped source, if enough descriptors are left."""
        with self._descriptors.for_answer():
            return await self._source.open(request)


def _count_open() -> int:
    try:
        return len(os.listdir("/proc/self/fd"))  # noqa: PTH208 (avoids a Path object per entry)
    except OSError as error:
        if error.errno in {errno.EMFILE, errno.ENFILE}:  # counting takes a descriptor too
            return descriptor_limit()
        raise
