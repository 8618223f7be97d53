"""Asks a registry's other mirrors, such as a company's cache, and then the registry.

A mirror that fails is normally skipped. In this module, a *cache* is a mirror that the runtime's own files name
(`Endpoint.lets_log_in`). Without the agent, the runtime would use that cache, perhaps with a login that the agent never
sees. So the agent treats a cache much as the runtime would:

| the cache | the agent |
|---|---|
| challenges an anonymous client | relays the challenge, so that the runtime logs in there (`mirror.upstream.logins`) |
| still answers 401 or 403 | stops, and normally leaves the request to the runtime (`Mirrors._skip_or_raise`) |
| answers 429 | repeats the request a few times |
| is late with a tag, but answers `/v2/` | keeps waiting, because the cache may be copying the image |

The first two rows do not apply to podman and other clients that take a whole image from one server
(`Request.all_or_nothing`). For them, a cache that answers 401 or 403 is skipped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final, TypeVar
from urllib.parse import urlsplit

from mirror.core.content.http_response import reason
from mirror.core.content.signature_lookups import is_signature_lookup
from mirror.core.errors import NotFoundError, OverQuotaError, RefusedError, SourceError, UnavailableError
from mirror.core.oci import Digest
from mirror.upstream.endpoints import read_host
from mirror.upstream.error_responses import LoginMissingError, is_caused_by, lacks_ca, not_allowed
from mirror.upstream.health import Contact, Server
from mirror.upstream.logins import Logins

if TYPE_CHECKING:
    from mirror.core.content.source import Request
    from mirror.upstream.cache_logins import CacheLogins
    from mirror.upstream.endpoints import Endpoint, Registries
    from mirror.upstream.health import RegistryHealth

T = TypeVar("T")
Ask = Callable[["Endpoint", "Request"], Awaitable[T]]

MIRROR_S_MAX: Final = 4.0
"""The timeout for a mirror's response. A higher value leaves less time for asking the registry afterwards."""
PING_AFTER_S: Final = 1.0
"""The delay after which the agent checks whether a cache that has not yet resolved a tag is up.

It is less than the shortest time that a pull waits for a tag (`mirror.upstream.health.SHORT_WAIT_S`).
"""
PAUSES_S: Final = (0.05,) * 5
"""The pauses before each repetition of a request that a cache answered with 429. containerd uses the same."""


class _LateError(UnavailableError):
    """A cache that is up did not resolve a tag in the time that a client waits."""


class Mirrors:
    """Tries the endpoints of a registry in order.

    `caches` records which caches serve or refuse the agent.

    `ping` requests `/v2/` from a registry's mirror, and raises `UnavailableError` if there is no answer.
    """

    def __init__(
        self,
        registries: Registries,
        health: RegistryHealth,
        caches: CacheLogins,
        ping: Callable[[str, Endpoint], Awaitable[None]],
    ) -> None:
        self._registries = registries
        self._health = health
        self._caches = caches
        self._ping = ping
        self._logins = Logins()

    async def first(self, request: Request, ask: Ask[T]) -> T:
        """Call `ask` for each mirror and then for the registry, and return the first usable result.

        A mirror's content is verified here if possible, even if the caller would hash it too. By the time that the
        caller found wrong bytes, it would be too late to try the next mirror.
        """
        registry = request.repository.registry
        *mirrors, itself = self._registries.endpoints(registry)
        for mirror in [] if request.past_mirrors else mirrors:
            if mirror.resolves or isinstance(request.reference, Digest):
                try:
                    answer = await self._ask_in_time(mirror, replace(request, hashes=False), ask)
                except (SourceError, TimeoutError) as error:
                    self._skip_or_raise(mirror, request, error)
                else:
                    self._reached(registry)
                    self._health.answered(registry)
                    self._caches.served(mirror)
                    return answer
        if not (itself.resolves or isinstance(request.reference, Digest)):
            raise not_allowed(registry)
        if read_host(itself.url).endswith(".invalid"):  # `skvaller doctor` pulls such a name
            raise NotFoundError(f"{registry} does not exist, by RFC 6761 section 6.4")
        # The client's token may have been issued for a cache, and the registry must not see such a token.
        #
        # - Usually there is no cache, or the client has no token of a cache. The request then goes on as it is.
        # - Otherwise the registry is asked anonymously.
        if not any(mirror.lets_log_in for mirror in mirrors) or self._logins.claim(itself.url, request.authorization):
            return await self._ask_itself(itself, request, ask)
        try:
            return await self._ask_itself(itself, replace(request, authorization=None), ask)
        except RefusedError as refusal:
            # The runtime has already answered a cache's challenge, and would ignore a second one.
            raise refusal.without_challenge() from refusal

    def is_mirrors_token(self, registry: str, authorization: str | None) -> bool:
        """Whether this Authorization header is a token that is assigned to one of the registry's mirrors."""
        url = self._logins.place(authorization)
        return url is not None and any(url == mirror.url for mirror in self._registries.endpoints(registry)[:-1])

    async def _ask_itself(self, itself: Endpoint, request: Request, ask: Ask[T]) -> T:
        """Ask the last endpoint: the registry, or a cache that replaces it in the runtime's files.

        A 401 or 403 from a cache that has never served the agent becomes a `LoginMissingError`, so that it is not taken
        for an outage.
        """
        try:
            answer = await ask(itself, request)
        except RefusedError as error:
            wants_login = itself.lets_log_in and error.status in {401, 403} and not request.all_or_nothing
            if wants_login and not self._caches.refused(request.repository.registry, itself, is_final=False):
                raise LoginMissingError(error.status, error.headers, error.body) from error
            raise
        if itself.lets_log_in:
            self._caches.served(itself)
        return answer

    def _skip_or_raise(self, mirror: Endpoint, request: Request, error: Exception) -> None:
        """Record a mirror's failure. Return if the next endpoint may be asked, and otherwise raise."""
        registry = request.repository.registry
        if not isinstance(error, RefusedError):
            if mirror.resolves and lacks_ca(error):
                health = self._health.mirror_failed(registry)
                health.untrusted = f"mirror {urlsplit(mirror.url).hostname}: {reason(error.__cause__ or error)}"
                health.untrusted_url = mirror.url
            if isinstance(error, _LateError):
                raise error
            return
        self._health.mirror_failed(registry).status = error.status
        self._reached(registry, mirror.url)
        if error.status == 404 and is_signature_lookup(request):
            raise error  # Docker without the agent would also stop at this 404
        # The rest is about logins, so it applies only to a 401 or 403, and not to clients such as podman.
        if error.status not in {401, 403} or request.all_or_nothing:
            return
        may_log_in = request.authorization is None and _offers_login(mirror, request, error)
        has_served = self._caches.refused(registry, mirror, is_final=not may_log_in)
        # Relay the challenge, so that the runtime logs in at the cache. If the cache has never served the agent,
        # `LoginMissingError` keeps the refusal from being taken for an outage.
        if may_log_in:
            raise error if has_served else LoginMissingError(error.status, error.headers, error.body)
        if self._registries.is_runtimes(registry, mirror):
            # A login through the agent has failed or is impossible, but the runtime itself would use this mirror.
            #
            # - If the mirror has never served the agent, answer "not found". The runtime then goes there with its own
            #   login.
            # - If it has, it may be broken now. Pass its refusal on, so that the rule `refused = "keep"` can serve the
            #   last known image.
            lacks_login = NotFoundError(f"the agent has no login for {read_host(mirror.url)}")
            raise error.without_challenge() if has_served else lacks_login

    def _reached(self, registry: str, url: str | None = None) -> None:
        """Clear the record that a mirror's certificate is not trusted, once that no longer matters.

        `url` is a mirror that has answered, which clears only its own record. None means that some mirror has served
        the request, which clears the record of any mirror.
        """
        health = self._health.mirrors(registry)
        if health.untrusted and url in {None, health.untrusted_url}:
            health.untrusted = ""
            self._health.reached(registry)

    async def _ask_in_time(self, mirror: Endpoint, request: Request, ask: Ask[T]) -> T:
        """Ask a mirror, and give one of the runtime's caches more time for a tag if it is up.

        Such a request starts with the timeout `MIRROR_S_MAX`. After `PING_AFTER_S` without a response, the cache is
        pinged. If it answers the ping, the timeout is lifted, and only the timeouts of `ask` remain. The exception is a
        cache that has been slow for a long time (`RegistryHealth.hangs`), which keeps the timeout.
        """
        registry = request.repository.registry
        if not may_be_slow(mirror, request):
            return await self._ask(mirror, request, ask)

        health = self._health.mirrors(registry)

        async def lift_limit() -> None:
            await asyncio.sleep(PING_AFTER_S)
            with suppress(UnavailableError):
                await self._ping(registry, mirror)
                self._health.timed_out(registry, Server.MIRRORS, Contact.SLOW, PING_AFTER_S)
                if not (limit.expired() or self._health.hangs(registry, Server.MIRRORS)):
                    limit.reschedule(None)
                    health.slow_requests += 1

        async with asyncio.timeout(MIRROR_S_MAX) as limit:
            lifting = asyncio.create_task(lift_limit())
            try:
                return await self._ask(mirror, request, ask)
            except UnavailableError as error:
                if limit.when() is None and is_caused_by(error, TimeoutError):
                    raise _LateError(str(error)) from error
                raise
            finally:
                lifting.cancel()
                # `limit.when()` is None if the timeout was lifted. In that case, undo the increment in `lift_limit`.
                health.slow_requests -= limit.when() is None

    async def _ask(self, mirror: Endpoint, request: Request, ask: Ask[T]) -> T:
        for pause_s in PAUSES_S if mirror.lets_log_in else ():
            with suppress(OverQuotaError):
                return await self._ask_once(mirror, request, ask)
            await asyncio.sleep(pause_s)
        return await self._ask_once(mirror, request, ask)

    async def _ask_once(self, mirror: Endpoint, request: Request, ask: Ask[T]) -> T:
        """Ask a mirror anonymously first, and again with the client's credentials if it requires them and may see them.

        A token that is already assigned to this mirror is sent at once.
        """
        if self._logins.place(request.authorization) != mirror.url:
            try:
                return await ask(mirror, replace(request, authorization=None))
            except RefusedError as refusal:
                can_log_in = request.authorization is not None and _offers_login(mirror, request, refusal)
                if not (can_log_in and self._logins.claim(mirror.url, request.authorization)):
                    raise
        return await ask(mirror, request)


def may_be_slow(mirror: Endpoint, request: Request) -> bool:
    """Whether this is a tag request to one of the runtime's caches. `Mirrors` then manages the timeout itself."""
    return mirror.lets_log_in and not isinstance(request.reference, Digest)


def _offers_login(mirror: Endpoint, request: Request, refusal: RefusedError) -> bool:
    """Whether the runtime, if it used this mirror directly, would respond to the refusal by logging in."""
    return refusal.has_challenge and mirror.lets_log_in and not request.all_or_nothing
