"""Finds out whether a request could do without a slow holder.

A peer that sends next to nothing is normally left and avoided (`mirror.p2p.peers.health`). But any speed is better than
a failed pull. So a download leaves such a peer only once another source is known to work, and a request that meets a
*dead end* at the registry returns to it. A dead end is a failure that the client cannot get past by itself.
"""

import asyncio
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, Protocol

from mirror.core.content.download_request import DownloadRequest
from mirror.core.content.trace import RequestTrace
from mirror.core.errors import RefusedError, SourceError, UnavailableError
from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import Kind
from mirror.upstream.challenge import Challenge
from mirror.upstream.error_responses import CutOffError, is_caused_by
from mirror.upstream.source import FIRST_BYTE

if TYPE_CHECKING:
    from collections.abc import Container, Hashable

    from cachetools import TTLCache

    from mirror.core.content.source import Request, Source
    from mirror.core.oci import Repository
    from mirror.upstream.source import Upstream

TOKEN_S_MAX: Final = 3.0
"""How long a token server may take to show that a client could log in."""
REFUSED_S: Final = 3600.0
"""How long a refused login is not tested again. Repeating a wrong password can lock an account."""


class Fallback(Protocol):
    """Where a request goes if no holder serves it."""

    async def can_serve(self, request: Request) -> bool:
        """Whether the client can get the object there."""
        ...

    async def is_dead_end(self, request: Request, error: SourceError) -> bool:
        """Whether the pull would fail if the client got this error from there."""
        ...


class NoFallback:
    """The fallback for objects that no registry has."""

    async def can_serve(self, request: Request) -> bool:
        """Return False."""
        return False

    async def is_dead_end(self, request: Request, error: SourceError) -> bool:
        """Return True."""
        return True


async def never_falls_back(_repository: Repository, _error: UnavailableError) -> bool:
    """`Rescue.can_fall_back` for objects that no registry has."""
    return False


@dataclass(frozen=True, slots=True)
class RegistryFallback:
    """The registries as a fallback.

    `registries` is `upstream` with the login that a download would use. `pushed` has the registries that accept pushes.
    """

    registries: Source
    upstream: Upstream
    pushed: Container[str]
    _refused: TTLCache[Hashable, bool] = field(default_factory=lambda: expiring_cache(REFUSED_S, 64), repr=False)

    async def can_serve(self, request: Request) -> bool:
        """Whether the client can get the object from the registry, through the agent or by itself."""
        login = request.repository, request.authorization
        if request.only_cached or self._refused.get(login):
            return False
        # `hashes` keeps a small blob from being downloaded whole.
        test = DownloadRequest.of(replace(request, range=FIRST_BYTE, trace=RequestTrace()))
        test = replace(test, hashes=True, gaps=None, missed=set())
        try:
            if request.kind is Kind.MANIFEST:  # its download would count as a pull
                await self.registries.resolve(test.in_part(None))
            else:  # HEAD would not test the blob store
                await (await self.registries.open(test)).body.aclose()
        except SourceError as error:
            is_dead_end = await self.is_dead_end(request, error)
            if is_dead_end and request.authorization and isinstance(error, RefusedError) and error.status == 401:
                self._refused[login] = True
            return not is_dead_end
        except OSError:
            return False
        return True

    async def is_dead_end(self, request: Request, error: SourceError) -> bool:
        """Whether the pull would fail if the client got this error of the registry."""
        registry = request.repository.registry
        is_committed = request.all_or_nothing and request.kind is Kind.BLOB
        if is_committed or registry in self.pushed or self.upstream.condition.is_down(registry):
            return True
        if not isinstance(error, RefusedError):
            return isinstance(error, UnavailableError) and not isinstance(error, CutOffError)
        if challenge := Challenge.find(error.headers):
            try:
                async with asyncio.timeout(TOKEN_S_MAX):
                    await self.upstream.tokens.try_token(registry, challenge)
            except (UnavailableError, TimeoutError) as failure:
                return not is_caused_by(failure, RefusedError)
        return error.status == 404 or (error.status == 403 and request.authorization is not None)
