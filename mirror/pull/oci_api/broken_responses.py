"""Sends containerd to the registry if the agent's responses for an object keep breaking off after their headers.

containerd repeats such a request at the same host. After four attempts without progress it fails the pull, and never
tries the registry. So the agent answers the fourth attempt with 503, but only if the client has somewhere else to go.
Otherwise that attempt is the pull's last chance.

Source: containerd core/remotes/docker/httpreadseeker.go, `maxRetry`.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from cachetools import TTLCache

from mirror.core.errors import UnavailableError
from mirror.core.observability.repeats import OWN_CLIENT

if TYPE_CHECKING:
    from collections.abc import Container

    from mirror.core.content.source import Request
    from mirror.core.oci import Reference, Repository
    from mirror.p2p.peers.other_sources import Fallback

BROKEN_MAX: Final = 3
"""The number of broken responses in a row after which containerd has one attempt left."""
OBJECTS_MAX: Final = 1024
REMEMBERED_S: Final = 60.0
"""How long a broken response counts. The next one may first wait for a silent source."""
REGISTRY_S_MAX: Final = 5.0
"""How long the registry may take to confirm that it could serve the object."""


class BrokenResponses:
    """Counts the broken responses of each object. `pushed` has the registries that exist only in the agents."""

    def __init__(self, fallback: Fallback, pushed: Container[str]) -> None:
        self._fallback = fallback
        self._pushed = pushed
        self._counts: TTLCache[tuple[Repository, Reference], int] = TTLCache(OBJECTS_MAX, REMEMBERED_S)

    def ended(self, request: Request, broken_after: int | None) -> None:
        """Record after how many bytes a response broke off, or None if it was complete."""
        key = request.repository, request.reference
        before = self._counts.pop(key, 0)
        if broken_after is not None:
            self._counts[key] = 1 if broken_after else before + 1

    async def check(self, request: Request) -> None:
        """Raise `UnavailableError` if the client should use the registry."""
        key = request.repository, request.reference
        if self._counts.get(key, 0) >= BROKEN_MAX and await has_fallback(self._fallback, self._pushed, request):
            self._counts.pop(key, None)
            raise UnavailableError(f"the agent's last {BROKEN_MAX} responses for it broke off")


async def has_fallback(fallback: Fallback, pushed: Container[str], request: Request) -> bool:
    """Whether the client would get the object from the registry after a 503."""
    if needs_agent(request, pushed):
        return False
    try:
        async with asyncio.timeout(REGISTRY_S_MAX):
            return await fallback.can_serve(request)
    except TimeoutError:
        return False


def needs_agent(request: Request, pushed: Container[str]) -> bool:
    """Whether the client cannot continue at the registry: it is podman or the prefetcher, or the image is pushed."""
    return request.all_or_nothing or request.user_agent == OWN_CLIENT or request.repository.registry in pushed
