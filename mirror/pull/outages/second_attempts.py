"""Notices that the runtime comes back for a tag that the agent has left to it, without having got it.

If a cache refuses the agent, the runtime may still have a login or a CA for it. So the agent leaves the tag to the
runtime (`mirror.upstream.mirrors`), and cannot tell a working cache from a closed one. Only the runtime's own *attempt*
shows the difference. If that has failed, the usual rules for outages apply to the remaining hosts.

A second request shows no failure. It may be for another pod, for `imagePullPolicy: Always`, or for the pod's next pull
secret. So the agent *watches* the pulls that began just before the attempt's request, one of which is the attempt.

| since the agent left the tag | the attempt |
|---|---|
| the agent has resolved the tag, or the runtime has requested an object of the repository | got the tag |
| containerd has written the tag's image record | got the tag |
| each watched pull has ended or is waiting for the agent, and no attempt has followed at once | has failed |
| otherwise | is unknown, so the tag is left to the runtime again |

The agent sees only the attempts of the containerd that is its store.
"""

from __future__ import annotations

import asyncio
from bisect import bisect
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from mirror.core.background_tasks import BackgroundTasks
from mirror.core.errors import UnavailableError
from mirror.core.expiring_cache import ExpiringCache

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator

    from mirror.core.content.source import Request
    from mirror.core.oci import Reference, Repository
    from mirror.stores.containerd.running_pulls import RunningPulls

KEEP_S: Final = 360.0
"""How long an attempt is remembered. The kubelet's longest backoff is five minutes."""
BEGUN_S_MAX: Final = 5.0
"""How long before its first request a pull can have begun. A higher value waits for more pulls of other images."""
NEXT_SECRET_S: Final = 1.0
"""How soon after a failure the kubelet tries a pod's next pull secret. Its shortest backoff is ten seconds."""
WAIT_S_MAX: Final = 12.0
"""How long a request waits for the result of a running attempt. The rest of its time suffices to find an outage."""
POLL_S: Final = 0.25
"""The pause between two questions to containerd about the watched pulls."""


@dataclass(slots=True)
class _Tag:
    """The attempts for one tag. All times are Unix times.

    - `asked_at` is when the first of them reached the agent.
    - `watched` has the start of each watched pull that still runs, and `changed_at` is when that set last changed.
    - `has_failed` is whether the latest attempt is known to have failed. `failures` counts those in a row.
    """

    asked_at: float
    watched: set[float] = field(default_factory=set)
    changed_at: float = 0.0
    has_failed: bool = False
    failures: int = 0


class SecondAttempts:
    """The runtime's attempts, by tag. The owner must call `aclose`.

    `read_pulls` takes an image's name. In the methods, `asked_at` is the Unix time at which a request arrived.
    """

    def __init__(self, read_pulls: Callable[[str], Awaitable[RunningPulls]], clock: Callable[[], float]) -> None:
        self._read_pulls = read_pulls
        self._clock = clock
        self._tags_of: ExpiringCache[ExpiringCache[_Tag]] = ExpiringCache(KEEP_S)
        self._tasks = BackgroundTasks()
        self._waiting: list[float] = []  # when each pull arrived whose first request the agent has not answered yet

    async def aclose(self) -> None:
        """Stop watching."""
        await self._tasks.aclose()

    @contextmanager
    def resolving(self, request: Request) -> Iterator[float]:
        """Enclose the handling of a request for a tag, and yield its `asked_at`."""
        asked_at, is_first = self._clock(), request.authorization is None and _is_containerds(request)
        if is_first:
            self._waiting.append(asked_at)
        try:
            yield asked_at
        finally:
            if is_first:
                self._waiting.remove(asked_at)

    async def left(self, request: Request, asked_at: float) -> None:
        """Watch the attempt of a request that is left to the runtime."""
        if not _is_containerds(request):
            return
        try:
            pulls = await self._read_pulls(_name(request))
        except UnavailableError:
            self.got(request.repository, request.reference)
            return
        tag = self._find(request) or _Tag(asked_at)
        # Among overlapping attempts, the oldest decides. Otherwise a few pods could keep each other waiting for ever.
        if tag.watched and not self._may_be_next_secret(tag, asked_at):
            return
        if begun := {each for each in pulls.begun_at if asked_at - BEGUN_S_MAX < each <= asked_at}:
            if not tag.watched:
                self._tasks.start(self._watch(request, tag))
            tag.watched, tag.changed_at, tag.has_failed = tag.watched | begun, self._clock(), False
            tags = self._tags_of.get(request.repository) or ExpiringCache(KEEP_S)
            tags.put(request.reference, tag)
            self._tags_of.put(request.repository, tags)
        elif request.authorization is None:  # so this attempt cannot be watched
            self.got(request.repository, request.reference)

    def got(self, repository: Repository, tag: Reference | None = None) -> None:
        """Record that the runtime got a tag, or with None that it may have got any tag of the repository."""
        if tag is None:
            self._tags_of.discard(repository)
        elif tags := self._tags_of.get(repository):
            tags.discard(tag)

    async def failures(self, request: Request, asked_at: float) -> int:
        """Return how many attempts in a row have failed for a tag, or 0 if the result of the latest is unknown.

        Each pull starts with an anonymous request. One with credentials continues an attempt, so it waits for none.
        """
        tag = self._find(request)
        if tag is None or not _is_containerds(request):
            return 0
        if request.authorization is None:
            await self._update(request, tag)
            if self._may_be_next_secret(tag, asked_at):
                return 0
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S_MAX):
                    while self._is_unknown(request, tag):  # noqa: ASYNC110 (the result also depends on the clock)
                        await asyncio.sleep(POLL_S / 5)
                    tag.has_failed, tag.failures = True, tag.failures + (not tag.has_failed)
        return tag.failures if self._find(request) is tag and tag.has_failed else 0

    def _is_unknown(self, request: Request, tag: _Tag) -> bool:
        return self._find(request) is tag and (bool(tag.watched) or self._may_be_next_secret(tag, self._clock()))

    def _may_be_next_secret(self, tag: _Tag, asked_at: float) -> bool:
        return asked_at < tag.changed_at + NEXT_SECRET_S

    def _find(self, request: Request) -> _Tag | None:
        tags = self._tags_of.get(request.repository)
        return tags.get(request.reference) if tags else None

    async def _watch(self, request: Request, tag: _Tag) -> None:
        await asyncio.sleep(POLL_S)
        while self._find(request) is tag and tag.watched:
            await self._update(request, tag)
            await asyncio.sleep(POLL_S)

    async def _update(self, request: Request, tag: _Tag) -> None:
        watched, waiting = set(tag.watched), set(self._waiting)
        try:
            pulls = await self._read_pulls(_name(request))
        except UnavailableError:
            pulls = None
        if pulls is None or pulls.named_at >= tag.asked_at:
            self.got(request.repository, request.reference)
            return
        others = _without_waiting(pulls.begun_at, waiting.intersection(self._waiting))
        # Pulls that began together can be mistaken for each other, so waiting ones count only if no other is left.
        running = () if watched.isdisjoint(others) else pulls.begun_at
        if ended := (watched & tag.watched).difference(running):
            tag.watched, tag.changed_at = tag.watched - ended, self._clock()


def _without_waiting(begun_at: Iterable[float], asked_at: Iterable[float]) -> list[float]:
    """Remove one pull for each waiting request: the last that began before it."""
    others = sorted(begun_at)
    for asked in sorted(asked_at):
        if place := bisect(others, asked):
            del others[place - 1]
    return others


def _name(request: Request) -> str:
    return f"{request.repository}:{request.reference}"


def _is_containerds(request: Request) -> bool:
    """Whether containerd pulls, for the kubelet or for Docker. Other clients, such as BuildKit, leave no trace."""
    return "containerd" in request.user_agent and not request.all_or_nothing
