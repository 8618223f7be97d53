"""Notices that the runtime comes back for a tag that the agent has left to it, without having got it.

If a cache refuses the agent, the runtime may still have a login or a CA for it. So the agent leaves the tag to the
runtime (`mirror.upstream.mirrors`), and cannot tell a working cache from a closed one. Only the runtime's own *attempt*
shows the difference. If that has failed, the usual rules for outages apply to the remaining hosts.

A second request does not show a failure, because it may be for another pod, or for `imagePullPolicy: Always`.

| since the agent left the tag | the attempt |
|---|---|
| the agent has resolved the tag, or the runtime has requested an object of the repository | got the tag |
| containerd has written the tag's image record | got the tag |
| all pulls that were running then have ended, and a new one has begun | has failed |
| otherwise | is unknown, so the tag is left to the runtime again |

The agent sees only the attempts of the containerd that is its store.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError
from mirror.core.expiring_cache import ExpiringCache

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from mirror.core.content.source import Request
    from mirror.core.oci import Reference, Repository
    from mirror.stores.containerd.running_pulls import RunningPulls

    ReadPulls = Callable[[str], Awaitable[RunningPulls]]

KEEP_S: Final = 360.0
"""How long an attempt is remembered. The kubelet's longest backoff is five minutes."""
BEGUN_S_MAX: Final = 90.0
"""How long a pull can have run when the agent leaves its tag. An older lease belongs to another pull, or to none."""
WAIT_S_MAX: Final = 12.0
"""How long a request waits for the result of a running attempt. The rest of its time suffices to find an outage."""
POLL_S: Final = 0.1
"""The pause between two questions to containerd during that wait."""


@dataclass(slots=True)
class _Tag:
    """`left_at` is the Unix time at which the watched attempt was left. `failures` includes earlier attempts."""

    left_at: float
    has_failed: bool = False
    failures: int = 0


class SecondAttempts:
    """The runtime's attempts, by tag. `read_pulls` takes an image's name, and is None if the agent sees no attempts."""

    def __init__(self, read_pulls: ReadPulls | None, clock: Callable[[], float]) -> None:
        self._read_pulls = read_pulls
        self._clock = clock
        self._tags_of: ExpiringCache[ExpiringCache[_Tag]] = ExpiringCache(KEEP_S)

    def left(self, request: Request) -> None:
        """Record that a request for a tag is left to the runtime."""
        if self._read_pulls and _is_containerds(request):
            tags = self._tags_of.get(request.repository) or ExpiringCache(KEEP_S)
            tag = tags.get(request.reference) or _Tag(self._clock())
            if tag.has_failed:  # otherwise the older attempt stays, because it ends first
                tag.left_at, tag.has_failed = self._clock(), False
            tags.put(request.reference, tag)
            self._tags_of.put(request.repository, tags)

    def got(self, repository: Repository, tag: Reference | None = None) -> None:
        """Record that the runtime got a tag, or with None that it may have got any tag of the repository."""
        if tag is None:
            self._tags_of.discard(repository)
        elif tags := self._tags_of.get(repository):
            tags.discard(tag)

    async def failures(self, request: Request) -> int:
        """Return how many attempts in a row have failed for a tag, or 0 if the result of the latest is unknown.

        Each pull starts with an anonymous request. One with credentials continues an attempt, so it waits for none.
        """
        if not _is_containerds(request):
            return 0
        if request.authorization is None:
            with suppress(UnavailableError, TimeoutError):
                async with asyncio.timeout(WAIT_S_MAX):
                    await self._await_result(request)
        tag = self._find(request)
        return tag.failures if tag and tag.has_failed else 0

    def _find(self, request: Request) -> _Tag | None:
        tags = self._tags_of.get(request.repository)
        return tags.get(request.reference) if tags else None

    async def _await_result(self, request: Request) -> None:
        while self._read_pulls and (tag := self._find(request)):
            left_at = tag.left_at
            pulls = await self._read_pulls(f"{request.repository}:{request.reference}")
            if pulls.named_at >= left_at:
                self.got(request.repository, request.reference)
            elif tag.has_failed or tag.left_at != left_at or all(each <= left_at for each in pulls.begun_at):
                return  # another request has found the result, or this one belongs to a pull that was running then
            elif any(left_at - BEGUN_S_MAX < each <= left_at for each in pulls.begun_at):
                await asyncio.sleep(POLL_S)
            else:
                tag.has_failed, tag.failures = True, tag.failures + 1
                return


def _is_containerds(request: Request) -> bool:
    """Whether containerd pulls, for the kubelet or for Docker. Other clients, such as BuildKit, leave no trace."""
    return "containerd" in request.user_agent and not request.all_or_nothing
