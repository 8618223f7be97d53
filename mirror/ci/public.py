"""Serves only public objects on the port from which CI jobs pull (`job_mirror_port`).

An object is *public* if a registry in `job_registries` serves it to anonymous clients.

Nodes also hold private images, and a public manifest can list any digest. So the registry must confirm every single
object, in the requested repository, to an anonymous client. Such a confirmation is a *proof* (`mirror.ci.proofs`):

| the newest proof is | the agent |
|---|---|
| from today | serves the object |
| older, but valid | asks the registry, and serves the object unless a refusal or a 404 arrives within `RENEWAL_S_MAX` |
| missing or expired | asks the registry, and serves the object only if the registry confirms it |

The client's credentials are dropped, and the registry's refusal becomes a 404 without the challenge. The client then
falls back to the registry, with its own login.
"""

import asyncio
import time
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from mirror.ci.single_flight import SingleFlight
from mirror.core.errors import NotFoundError, OverQuotaError, RefusedError, SourceError, UnavailableError
from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import Digest, Kind
from mirror.upstream.error_responses import is_caused_by

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable, Iterator

    from cachetools import TTLCache

    from mirror.ci.proofs import Proofs
    from mirror.ci.tokens import Tokens
    from mirror.core.content.source import Content, Request, Source
    from mirror.core.oci import Descriptor, Reference, Repository
    from mirror.pull.tag_resolution import LogIn
    from mirror.upstream.source import Authorizer

RENEWAL_S_MAX: Final = 1.0
"""How long a client waits for the registry to renew an older proof. After that the object is served, and the renewal
continues in the background.
"""
AVAILABLE_S: Final = 30.0
"""How long a blob's descriptor is cached. Without the cache, each job would cause one HEAD for each blob."""

_NOT_PUBLIC: Final = "the registry does not serve this to anonymous clients; pull it from the registry"


class PublicSource:
    """A `Source` for untrusted clients.

    - `objects` serves objects by digest.
    - `resolve_tag` resolves a tag; it is `Admission.resolve_for_jobs`.
    - `registries` is asked to confirm that an object is public.
    - `anonymous` caches anonymous tokens. It is passed in so that the downloads can use the same tokens.
    - `allows` returns whether the operator's settings let this port serve a name.
    - `clock` returns seconds of Unix time.
    """

    def __init__(
        self,
        objects: Source,
        resolve_tag: Callable[[Request, LogIn], Awaitable[Descriptor]],
        registries: Authorizer,
        proofs: Proofs,
        *,
        anonymous: Tokens,
        allows: Callable[[Repository, Reference], bool],
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._objects = objects
        self._resolve_tag = resolve_tag
        self._registries = registries
        self._proofs = proofs
        self._allows = allows
        self._clock = clock
        self._anonymous = anonymous
        self._proving: SingleFlight[None] = SingleFlight()
        self._describing: SingleFlight[Descriptor] = SingleFlight()
        self._blobs: TTLCache[Hashable, Descriptor] = expiring_cache(AVAILABLE_S)

    async def resolve(self, request: Request) -> Descriptor:
        """Describe a public object. Raises `NotFoundError` or `UnavailableError`."""
        with _errors_for_jobs(request):
            request = await self._admit(request)
            key = _key(request)
            return self._blobs.get(key) or await self._describing.run(key, partial(self._describe, request))

    async def open(self, request: Request) -> Content:
        """Open a public object. Raises `NotFoundError` or `UnavailableError`."""
        with _errors_for_jobs(request):
            return await self._objects.open(await self._admit(request))

    async def _admit(self, request: Request) -> Request:
        """Check that the object is public, and return the request by digest and without credentials.

        Raises `NotFoundError` or `UnavailableError`.
        """
        if not self._allows(request.repository, request.reference):
            raise NotFoundError(f"{request.repository} is not mirrored for jobs; see the setting job_registries")
        # `mirror.pull.sources` suspects a peer of wrong bytes if this node's runtime does not store that peer's blob. A
        # job's blobs never reach this node's runtime, so innocent peers would be blamed. `all_or_nothing` marks the
        # request as one from such a client, which turns that check off.
        request = replace(request, authorization=None, own_key="", all_or_nothing=True)
        try:
            request = request.by_digest(await self._digest(request))
            await self._require_proof(request)
        except (NotFoundError, RefusedError) as error:  # their messages can name the digest behind a private tag
            raise NotFoundError(_NOT_PUBLIC) from error
        except SourceError as error:
            registry = request.repository.registry
            raise UnavailableError(f"{registry} is unavailable, and this is not known to be public") from error
        return replace(request, confirmed_public=True)

    async def _digest(self, request: Request) -> Digest:
        if isinstance(request.reference, Digest):
            return request.reference
        return (await self._resolve_tag(request, self._anonymous.ask)).digest

    async def _require_proof(self, request: Request) -> None:
        """Apply the module's table. The proof's age is None if it is missing or expired, and 0 if it is from today."""
        age_days = self._proofs.age_days(request, self._clock())
        prove = partial(self._prove, request.in_part(None))
        if age_days is None:
            await self._proving.run(_key(request), prove)
        elif age_days:
            with suppress(UnavailableError, TimeoutError):
                async with asyncio.timeout(RENEWAL_S_MAX):
                    await self._proving.run(_key(request), prove)

    async def _prove(self, request: Request) -> None:
        self._remember(request, await self._anonymous.ask(self._registries.authorize, request))
        self._proofs.add(request, self._clock())

    async def _describe(self, request: Request) -> Descriptor:
        descriptor = await self._objects.resolve(request)
        self._remember(request, descriptor)
        return descriptor

    def _remember(self, request: Request, descriptor: Descriptor) -> None:
        # Only blobs are cached. A registry at its rate limit answers a HEAD for a manifest but refuses the GET, so a
        # manifest's descriptor does not show that the manifest is available.
        if request.kind is Kind.BLOB:
            self._blobs[_key(request)] = descriptor


def _key(request: Request) -> tuple[Repository, Kind, Digest]:
    return request.repository, request.kind, request.digest


@contextmanager
def _errors_for_jobs(request: Request) -> Iterator[None]:
    """Translate errors for jobs.

    A refusal becomes "not found", without the challenge. A rate limit gets an explicit message, because Docker prints
    the mirror's error instead of the registry's.
    """
    try:
        yield
    except RefusedError as refusal:
        raise NotFoundError(_NOT_PUBLIC) from refusal
    except UnavailableError as error:
        if is_caused_by(error, OverQuotaError):
            limit = f"toomanyrequests: the pull rate limit of {request.repository.registry} is reached"
            raise OverQuotaError(f"{limit}; log in, or give the job agents credentials (job_auth_file)") from error
        raise
