"""Finds out whether the holders of an image's objects serve them under the image's name.

That is certain if some node links the object to the image's repository. Without a link, a holder serves the object
only if it has it from a public image (`mirror.pull.access.provenance`). So the holders of these few objects are asked.

A pull tries `CANDIDATES_MAX` holders at random. If there are no more, one that serves the object is enough. Otherwise
a quarter of a sample must serve it. The sample is the same in every report and on every node, so the result does not
depend on chance, and an object costs a limited number of requests in a cluster of any size.

A report starts with the images that have no answers yet, and asks again only while it has time to spare. So in a large
cluster it uses earlier answers for some objects.
"""

import asyncio
from heapq import nsmallest
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from cachetools import LRUCache

from mirror.admin.coverage.risks import Risk
from mirror.core.content.source import Request
from mirror.core.errors import NotFoundError, SourceError
from mirror.p2p.cluster.keys import content_digest
from mirror.p2p.peers.source import CANDIDATES_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection

    from mirror.core.oci import Kind, Repository

    AskHolder = Callable[[str, Request], Awaitable[object]]
    """Asks the named node to describe an object. Raises `NotFoundError` if the node withholds it."""

ANSWERS_MAX: Final = 200_000
"""The maximum number of objects whose answers are cached. Each takes about 400 bytes."""
AGES_S_MAX: Final = ((3.0, 0.0), (2.0, 3600.0))
"""Pairs of the time that a report has left, and the age up to which an answer is then reused. With less time, any age
is accepted, so that the report gets to the objects without an answer.
"""


class _Answer(NamedTuple):
    deadline: float
    """The deadline of the report that asked. It dates the answer, and keeps that report from asking twice."""
    serving: tuple[str, ...]
    """Enough holders that serve the object, or none."""


class UnlinkedObjects:
    """Asks holders for objects, and caches their answers."""

    def __init__(self, ask: AskHolder) -> None:
        self._ask = ask
        self._answers: LRUCache[tuple[Repository, bytes], _Answer] = LRUCache(ANSWERS_MAX)

    async def risk(
        self, repository: Repository, kind: Kind, key: bytes, holders: Collection[str], deadline: float
    ) -> Risk | None:
        """Return None if a pull would get the object with this key from its `holders`."""
        now = asyncio.get_running_loop().time()
        known = self._answers.get((repository, key))
        if known and not all(name in holders for name in known.serving):
            known = None
        is_old = not known or any(deadline - now > left and deadline - known.deadline > age for left, age in AGES_S_MAX)
        if is_old and now < deadline:
            serving = await self._find_serving(Request(repository, kind, content_digest(key)), holders, deadline)
            if serving is not None:
                known = self._answers[repository, key] = _Answer(deadline, serving)
        if known is None:
            return Risk.UNCHECKED
        return None if known.serving else Risk.WITHHELD

    def has_answer(self, repository: Repository, key: bytes) -> bool:
        """Whether an answer about an object is cached."""
        return (repository, key) in self._answers

    def serving(self, repository: Repository, key: bytes) -> tuple[str, ...]:
        """Return the holders that served an object when they were last asked."""
        known = self._answers.get((repository, key))
        return known.serving if known else ()

    def forget(self) -> None:
        """Free the cached answers."""
        self._answers.clear()

    async def _find_serving(
        self, request: Request, holders: Collection[str], deadline: float
    ) -> tuple[str, ...] | None:
        """Return enough holders that serve an object, () if too few do, and None if that is unknown."""
        needed = 1 if len(holders) <= CANDIDATES_MAX else CANDIDATES_MAX // 4
        serving = []
        unanswered = 0
        for name in nsmallest(CANDIDATES_MAX, holders, key=lambda name: crc32(name.encode())):
            try:
                async with asyncio.timeout_at(deadline):
                    await self._ask(name, request)
            except NotFoundError:
                continue
            except SourceError:
                unanswered += 1
            except TimeoutError:
                return None
            else:
                serving.append(name)
            if len(serving) == needed:
                return tuple(serving)
        return () if len(serving) + unanswered < needed else None
