"""File descriptors: a pull that would take the last ones is refused at once, which sends the runtime to the registry.

What is kept back is for gossip, probes, answers that are running, and for telling that to whoever asks.
"""

from __future__ import annotations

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
"""Descriptors that no new answer gets, or a quarter of them all if that is less."""
ANSWER_DESCRIPTORS: Final = 8
"""The most that one answer takes: connections to the client and a source, their duplicates, a file, a pipe."""
UNSEEN_MAX: Final = 4096
"""How many may be opened beside answers between two counts: idle connections above all."""
CONNECTIONS_SHARE: Final = 8
"""One listening port may have this part of all descriptors for connections."""

log = logging.getLogger("mirror.server.descriptors")


def descriptor_limit() -> int:
    """How many this process may have, now: `prlimit` can change it at any time."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return limit if limit != resource.RLIM_INFINITY else 1 << 30


class Descriptors:
    """Counts what is open, but only when it may matter: between two counts each answer is charged with the most."""

    def __init__(self) -> None:
        self._used = _count_open()
        self._opening = 0
        self._short = False

    @contextmanager
    def for_answer(self) -> Iterator[None]:
        """While an answer is prepared. Raises `UnavailableError` at once when there are too few for it."""
        limit = descriptor_limit()
        most = limit - min(RESERVED, limit // 4)
        self._used += ANSWER_DESCRIPTORS
        if self._used + UNSEEN_MAX > most:
            self._used = _count_open() + (self._opening + 1) * ANSWER_DESCRIPTORS
        short, self._short = self._short, self._used > most
        if self._short:
            if not short:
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
    """A source that refuses what there are no descriptors for."""

    def __init__(self, source: Source, descriptors: Descriptors) -> None:
        self._source = source
        self._descriptors = descriptors

    async def resolve(self, request: Request) -> Descriptor:
        """As the source does."""
        with self._descriptors.for_answer():
            return await self._source.resolve(request)

    async def open(self, request: Request) -> Content:
        """As the source does."""
        with self._descriptors.for_answer():
            return await self._source.open(request)


def _count_open() -> int:
    try:
        return len(os.listdir("/proc/self/fd"))  # noqa: PTH208 (needs no object for each)
    except OSError as error:
        if error.errno in {errno.EMFILE, errno.ENFILE}:  # counting takes a descriptor too
            return descriptor_limit()
        raise
