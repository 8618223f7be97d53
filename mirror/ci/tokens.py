"""The tokens that a job agent sends to registries: anonymous ones, and those of the operator's account.

The account (`job_auth_file`) serves only to get a higher pull limit. It is used for an object only after the registry
has confirmed that object to an anonymous client (`Request.confirmed_public`), so the account's private images stay
private. If the account does not work, the agent downloads anonymously.
"""

import logging
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from mirror.ci.single_flight import SingleFlight
from mirror.core.errors import OverQuotaError, RefusedError, UnavailableError
from mirror.core.expiring_cache import expiring_cache
from mirror.upstream.accounts import is_wrong_password
from mirror.upstream.challenge import Challenge
from mirror.upstream.error_responses import REDIRECTED_HEADER, OutageError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable

    from cachetools import TTLCache

    from mirror.core.content.source import Content, Request
    from mirror.core.oci import Descriptor, Repository
    from mirror.upstream.source import Upstream


TOKEN_S_MAX: Final = 3600.0
"""How long a token is cached. A token is replaced earlier if the registry responds with 401."""
LOGIN_PAUSE_S: Final = 300.0
"""How long downloads are anonymous after the token server issued no token for the account."""

log = logging.getLogger("mirror.jobs.tokens")


class Tokens:
    """Caches one token per repository.

    `fetch` gets a token for a challenge. Its third argument is False if the challenge came after a redirect to another
    host.
    """

    def __init__(self, fetch: Callable[[Repository, Challenge, bool], Awaitable[str]]) -> None:
        self._fetch = fetch
        self._headers: TTLCache[Hashable, str] = expiring_cache(TOKEN_S_MAX)
        self._fetching: SingleFlight[None] = SingleFlight()

    async def ask[T](self, ask: Callable[[Request], Awaitable[T]], request: Request) -> T:
        """Call `ask` with the request and the cached token. After a 401 with a challenge, retry once with a new token.

        Raises `SourceError`.
        """
        repository = request.repository
        header = self._headers.get(repository)
        try:
            return await ask(replace(request, authorization=header))
        except RefusedError as refusal:
            if refusal.status != 401 or (challenge := Challenge.find(refusal.headers)) is None:
                raise
            from_registry = REDIRECTED_HEADER not in dict(refusal.headers)
        if self._headers.get(repository) in {header, None}:  # otherwise another request has renewed it meanwhile
            await self._fetching.run(repository, partial(self._renew, repository, challenge, from_registry))
        return await ask(replace(request, authorization=self._headers.get(repository)))

    async def _renew(self, repository: Repository, challenge: Challenge, from_registry: bool) -> None:
        self._headers[repository] = f"Bearer {await self._fetch(repository, challenge, from_registry)}"


class AuthenticatedRegistries:
    """Wraps the registries, and adds the agent's own token to requests for objects that are confirmed as public.

    The token is added in the last step before the registry, so that a download that has waited or resumes still gets a
    valid token.

    `find_login` returns the account's Basic Authorization header for a repository, or None.
    """

    def __init__(self, upstream: Upstream, find_login: Callable[[Repository], Awaitable[str | None]]) -> None:
        self.anonymous = Tokens(lambda repository, challenge, _: upstream.token(repository.registry, challenge, None))
        self._account = Tokens(self._log_in)
        self._upstream = upstream
        self._find_login = find_login
        self._accounts = upstream.accounts
        self._advised: TTLCache[Hashable, bool] = expiring_cache(LOGIN_PAUSE_S)  # by registry

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object in the registry, with the agent's token if the object is confirmed as public."""
        return await self._ask(self._upstream.resolve, request)

    async def open(self, request: Request) -> Content:
        """Open an object in the registry, with the agent's token if the object is confirmed as public."""
        return await self._ask(self._upstream.open, request)

    async def has_login(self, repository: Repository) -> bool:
        """Whether downloads from this repository use the account now."""
        login = await self._find_login(repository)
        return login is not None and not self._is_paused(repository.registry, login)

    def _is_paused(self, registry: str, login: str) -> bool:
        account = self._accounts.of(registry, login)
        return bool(account.refusal) or account.is_backed_off

    async def _ask[T](self, ask: Callable[[Request], Awaitable[T]], request: Request) -> T:
        if not request.confirmed_public:
            return await ask(request)
        if await self.has_login(request.repository):
            with suppress(RefusedError, OverQuotaError):  # the account has permissions and a limit of its own
                return await self._account.ask(ask, request)
        return await self.anonymous.ask(ask, request)

    async def _log_in(self, repository: Repository, challenge: Challenge, from_registry: bool) -> str:
        registry = repository.registry
        login = await self._upstream.tokens.job_agent_login(self._find_login, repository, challenge)
        # A host that the registry redirects to must not get the password.
        if not from_registry or (self._is_paused(registry, login) if login else self._advised.get(registry)):
            raise RefusedError(401)
        if login is None:
            self._advised[registry] = True
            advice = "downloads of %s with tokens from %s are anonymous. To log in, add that cache to job_auth_file"
            log.info(advice, registry, challenge.realm)
            raise RefusedError(401)
        try:
            token = await self._upstream.token(registry, challenge, login)
        except OutageError:  # an outage says nothing about the password
            raise
        except UnavailableError as error:
            if is_wrong_password(error):
                self._accounts.of(registry, login).refuse(str(error))
            else:
                self._accounts.of(registry, login).back_off(LOGIN_PAUSE_S)
            log.warning(
                "cannot log in to %s, so downloads are anonymous for up to %.0f s: %s. Check job_auth_file",
                *(registry, LOGIN_PAUSE_S, error),
            )
            raise RefusedError(401) from error  # makes `_ask` continue anonymously
        self._accounts.of(registry, login).accept()
        return token
