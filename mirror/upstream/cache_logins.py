"""Logs in to caches with the agent's own credentials (`cache_auth_file`), and tracks caches that demand a login.

A *cache* is a configured endpoint of a registry on another host than the registry's own. The agent logs in there on
behalf of clients that bring no credentials, so every client on the node can pull whatever that login may pull.

The password goes only to the cache and its token server, and the tokens only to the cache. A token server on another
host or port gets the password only if the file has the same login for that server.

The login is never used for a protected registry (one that authorizes each client), for a cache on the host of such a
registry, or to prove that an object is public.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from mirror.core.errors import RefusedError, UnavailableError
from mirror.core.expiring_cache import ExpiringCache
from mirror.core.oci import Repository
from mirror.upstream.challenge import Challenge
from mirror.upstream.endpoints import read_host

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from mirror.core.http_client.response import Response
    from mirror.upstream.endpoints import Endpoint, Registries

    FindLogin = Callable[[Repository], Awaitable[str | None]]
    """Returns the Basic header for a repository on a cache, if the file has one."""

log = logging.getLogger("mirror.caches")

KEEP_S: Final = 300.0
"""How long an accepted Authorization header is reused, and how long a refused password is not tried again.

Caches lock an account after repeated failed logins.
"""
ENTRIES_MAX: Final = 4096
"""The maximum number of remembered headers, and likewise of refused passwords. The oldest is dropped first."""
LOGIN_S: Final = 5.0
"""How long a runtime gets to log in after a cache's challenge.

If the cache has served nothing by then, the agent concludes that the runtime will send no login, and logs a warning.
"""


@dataclass(slots=True)
class _Cache:
    """What is known about one cache.

    - `has_served`: it has served a request at any time.
    - `refuses`: it counts as refusing the agent now.
    - `is_logged`: the warning about that has been logged.
    - `timer`: marks the cache as refusing after `LOGIN_S`, unless the cache serves first.
    """

    has_served: bool = False
    refuses: bool = False
    is_logged: bool = False
    timer: asyncio.TimerHandle | None = None


class CacheLogins:
    """Sends requests to caches with the agent's login, and records which caches refuse the agent.

    - `find_login` looks up a login in `cache_auth_file`. If it is None, the agent never logs in.
    - `get_token` requests a token. It takes a registry's name, a challenge and the Basic header.
    """

    def __init__(
        self,
        registries: Registries,
        find_login: FindLogin | None,
        get_token: Callable[[str, Challenge, str], Awaitable[str]],
    ) -> None:
        self._registries = registries
        self._find_login = find_login
        self._get_token = get_token
        self._caches: dict[str, _Cache] = {}
        # By cache URL and repository: an expiry time, and the Authorization header that the cache accepted.
        self._headers: ExpiringCache[str] = ExpiringCache(KEEP_S, ENTRIES_MAX)
        # By cache URL and password: until when the password is not tried, and why.
        self._refused: ExpiringCache[str] = ExpiringCache(KEEP_S, ENTRIES_MAX)

    @property
    def refusing(self) -> list[str]:
        """The hosts of the caches that count as refusing the agent for lack of a login (see `refused`)."""
        return [host for host, cache in self._caches.items() if cache.refuses]

    def served(self, endpoint: Endpoint) -> None:
        """Record that a cache has served a request."""
        cache = self._caches.setdefault(read_host(endpoint.url), _Cache())
        if cache.timer:
            cache.timer.cancel()
        cache.has_served, cache.refuses, cache.timer = True, False, None

    def refused(self, registry: str, endpoint: Endpoint, *, is_final: bool) -> bool:
        """Record a cache's 401 or 403. Return whether that cache has ever served a request.

        `is_final` is true if the runtime will not retry with a login of its own. The cache counts as refusing:

        - at once, if `is_final` is true and the cache has never served;
        - otherwise after `LOGIN_S`, unless it serves a request before then.
        """
        host = read_host(endpoint.url)
        cache = self._caches.setdefault(host, _Cache())

        def report() -> None:
            if not cache.is_logged:
                log.warning(
                    "the cache %s refuses the agent for lack of a login, so the runtime resolves the tags of %s itself "
                    "and fetches what no node has. Give the agent a login in cache_auth_file (chart: cachePullSecret)",
                    *(host, registry),
                )
            cache.refuses = cache.is_logged = True

        if is_final and not cache.has_served:
            report()
        elif cache.timer is None:
            cache.timer = asyncio.get_running_loop().call_later(LOGIN_S, report)
        return cache.has_served

    async def send(
        self, repository: Repository, endpoint: Endpoint, send: Callable[[str | None], Awaitable[Response]]
    ) -> Response:
        """Send an anonymous client's request, with the agent's login if the endpoint is a cache that asks for one.

        `send` performs the request with the given Authorization header, or with none.
        """
        if self._find_login is None or not self._registries.is_cache(repository.registry, endpoint):
            return await send(None)
        key = endpoint.url, repository
        response = await send(self._headers.get(key))
        if response.status != 401 or response.other_origin:
            return response
        try:
            header = await self._log_in(repository, endpoint, Challenge.find(response.headers.items()))
        except BaseException:
            response.close()
            raise
        if header is None:
            self._headers.discard(key)
            return response
        response.close()
        response = await send(header)
        # Remember a header that was accepted, and pause a refused password. A refused token changes nothing.
        if response.status != 401 or response.other_origin:
            self._headers.put(key, header)
        elif header.startswith("Basic "):
            self._pause(endpoint, header, "it answered 401")
        return response

    async def _log_in(self, repository: Repository, endpoint: Endpoint, challenge: Challenge | None) -> str | None:
        """Return the Authorization header that answers a cache's 401, or None if the agent cannot log in.

        `challenge` is the cache's bearer challenge. Without one, the result is the Basic header itself.
        """
        assert self._find_login is not None
        # Look the login up under the repository's name at the cache, which may have a prefix there.
        path = urlsplit(endpoint.address(f"/v2/{repository.name}/manifests/")).path
        name = path.removeprefix("/v2/").removesuffix("/manifests/").strip("/")
        host = read_host(endpoint.url)
        password = await self._find_login(Repository(host, name))  # as a Basic header
        if password is None or self._refused.get((endpoint.url, password)):
            return None
        if challenge is None:
            return password
        server = read_host(challenge.realm)
        if endpoint.url.startswith("https:") and not challenge.realm.startswith("https:"):
            self._pause(endpoint, password, "its token server has no TLS")
        elif server != host and await self._find_login(Repository(server, name)) != password:
            self._pause(endpoint, password, f"its token server is {server}, and the file lacks that login for it")
        else:
            try:
                return f"Bearer {await self._get_token(repository.registry, challenge, password)}"
            except UnavailableError as error:
                # Do not raise: the runtime then gets the challenge, and may be able to reach the token server.
                if isinstance(refusal := error.__cause__, RefusedError) and refusal.status == 401:
                    self._pause(endpoint, password, str(error))
        return None

    def _pause(self, endpoint: Endpoint, password: str, why: str) -> None:
        """Stop using a password at this cache for `KEEP_S`, and log why."""
        self._refused.put((endpoint.url, password), why)
        message = "cannot log in to the cache %s, and will not try for %.0f s: %s. Check the login in cache_auth_file"
        log.warning(message, read_host(endpoint.url), KEEP_S, why)
