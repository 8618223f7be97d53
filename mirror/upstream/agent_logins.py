"""Logs in to registries and caches with the agent's own credentials (`registry_auth_file` and `cache_auth_file`).

The agent logs in when a server challenges a client's request, so every client on the node can pull whatever the login
may pull. If the login does not get the object either, the client gets the challenge, and can use its pull secret.

`mirror.upstream.login_hosts` decides which host and which token server get a password.

A login is never used for a protected registry (one that authorizes each client), for a cache on the host of such a
registry, or to prove that an object is public.

Servers lock an account after a few failed logins, so every failure starts a pause:

| failure | what is paused |
|---|---|
| a 401 for the password, or a token server that must not get it | the login, for `KEEP_S` |
| no answer or an error from the token server | the login, for `RETRY_S` |
| a refusal of the token that the login got | that repository, for `KEEP_S` |
| any other refusal | that repository, for `KEEP_S`; at the second one, a login that has never worked |
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from mirror.core.content.http_response import OPENED
from mirror.core.errors import RefusedError, UnavailableError
from mirror.core.expiring_cache import ENTRIES_MAX, ExpiringCache
from mirror.core.oci import Kind, Repository
from mirror.upstream.bypasses import Cause
from mirror.upstream.challenge import Challenge
from mirror.upstream.login_hosts import Keyring, choose_login

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from mirror.core.content.source import Request
    from mirror.core.http_client.response import Response
    from mirror.upstream.bypasses import Bypasses
    from mirror.upstream.endpoints import Endpoint, Registries
    from mirror.upstream.login_hosts import FindLogin as FindLogin  # noqa: PLC0414

    Send = Callable[[str | None], Awaitable[Response]]
    """Sends a request with this Authorization header, or with the client's own for None."""

KEEP_S: Final = 300.0
"""How long an accepted Authorization header is reused, and how long a refused login is not tried again."""
RETRY_S: Final = 30.0
"""The pause after a token server has failed. During it, each node may download private layers by itself."""
FIRST_LOGIN_S: Final = 3.0
"""How long a request waits for the result of another request's first login.

A wrong password is normally refused sooner. But a cache may be copying that request's image, and would seem to be down
if all other requests waited for it.
"""

_DENIED: Final = frozenset({401, 403})


@dataclass(slots=True, eq=False)
class _Account:
    """The state of one login at one host. `password` is a Basic header, and `paused_until` a time of the event loop."""

    host: str
    password: str = field(repr=False)
    has_worked: bool = False
    was_denied: bool = False
    paused_until: float = 0.0
    first_login: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def is_paused(self) -> bool:
        return asyncio.get_running_loop().time() < self.paused_until


class AgentLogins:
    """Sends requests, and answers their challenges with the agent's logins.

    - `get_token` requests a token. It takes a registry's name, a challenge and the Basic header, if any.
    - `for_caches` looks up a login in `cache_auth_file`, and `for_all` in `registry_auth_file`. Each is None without
      its file. At a cache, the first takes precedence.
    """

    def __init__(
        self,
        registries: Registries,
        bypasses: Bypasses,
        get_token: Callable[[str, Challenge, str | None], Awaitable[str]],
        *,
        for_caches: FindLogin | None,
        for_all: FindLogin | None,
    ) -> None:
        self._registries = registries
        self._bypasses = bypasses
        self._get_token = get_token
        self._for_caches = [Keyring("cache_auth_file", for_caches)] if for_caches else []
        self._for_all = [Keyring("registry_auth_file", for_all)] if for_all else []
        self._account = lru_cache(ENTRIES_MAX)(_Account)
        self._accepted: ExpiringCache[str] = ExpiringCache(KEEP_S)  # by endpoint URL and repository
        self._denied: ExpiringCache[bool] = ExpiringCache(KEEP_S)  # by account and repository

    async def send(self, request: Request, endpoint: Endpoint, send: Send) -> Response:
        """Send a client's request to an endpoint, with the agent's login if the endpoint asks for one."""
        registry, key = request.repository.registry, (endpoint.url, request.repository)
        host = self._registries.login_host(registry, endpoint)
        if host is None:
            return await send(None)
        is_cache = self._registries.is_cache(registry, endpoint)

        async def send_with(header: str) -> Response:
            response = await send(header)
            if not is_refusal(response):
                self._accepted.put(key, header)
            return response

        def is_refusal(response: Response) -> bool:
            # A registry may hide a repository from this account with a 404, or limit it with a 429, and yet serve a
            # pull secret. From a cache, these statuses are routine and lead to the next host.
            status = response.status
            return status in _DENIED if is_cache else 400 <= status < 500 and status not in OPENED

        if header := self._accepted.get(key):
            response = await send(header)
            if not is_refusal(response):
                return response
            response.close()
            self._accepted.discard(key)
        challenged = await send(None)
        if challenged.status != 401 or challenged.other_origin:
            return challenged
        with ExitStack() as unused:
            unused.callback(challenged.close)
            answer = await self._log_in(request, endpoint, host, Challenge.find(challenged.headers.items()), send_with)
            # Once the client has tried its own credentials, a mistyped tag should be "not found", not "unauthorized".
            has_tried = request.authorization is not None and request.kind is Kind.MANIFEST
            if answer and (not is_refusal(answer) or (has_tried and answer.status == 404)):
                return answer
            if answer:
                answer.close()
            unused.pop_all()
        return challenged

    async def _log_in(
        self,
        request: Request,
        endpoint: Endpoint,
        host: str,
        challenge: Challenge | None,
        send: Callable[[str], Awaitable[Response]],
    ) -> Response | None:
        """Repeat a request with a login, or return None if that is impossible. `challenge` is None for Basic."""
        registry = request.repository.registry
        account = await self._find_account(request.repository, endpoint, host, challenge)
        if account is None:
            # podman reads only the registry's challenge. At the cache itself, it would fetch an anonymous token.
            if challenge and request.all_or_nothing and endpoint.lets_log_in and request.authorization is None:
                with suppress(UnavailableError):
                    return await send(f"Bearer {await self._get_token(registry, challenge, None)}")
            return None
        # Without the lock, all layers of an image would try a wrong password at the same time.
        async with AsyncExitStack() as turn:
            if not account.has_worked:
                with suppress(TimeoutError):
                    async with asyncio.timeout(FIRST_LOGIN_S):
                        await turn.enter_async_context(account.first_login)
            if account.is_paused or self._denied.get((account, request.repository)):
                return None
            header = await self._bearer(account, request.repository, challenge) if challenge else account.password
            if header is None:
                return None
            response = await send(header)
            if response.status in OPENED or response.other_origin:
                account.has_worked = True
                self._bypasses.clear(Cause.LOGIN_FAILED, host)
            elif response.status == 401 and challenge is None:
                self._pause(account, KEEP_S, "it answered 401")
            elif response.status in _DENIED and challenge:  # the token server has not refused the password
                self._denied.put((account, request.repository), value=True)
            elif response.status in _DENIED:
                self._deny(account, request.repository, f"it answered {response.status}")
            return response

    async def _find_account(
        self, repository: Repository, endpoint: Endpoint, host: str, challenge: Challenge | None
    ) -> _Account | None:
        """Look up the login for an endpoint, and pause it if the challenge's token server must not get it."""
        keyrings = self._for_caches * self._registries.is_cache(repository.registry, endpoint) + self._for_all
        choice = await choose_login(self._registries, keyrings, repository, endpoint, challenge)
        if choice is None:
            return None
        account = self._account(host, choice.password)
        if choice.objection and not account.is_paused:
            self._pause(account, KEEP_S, choice.objection)
        return account

    async def _bearer(self, account: _Account, repository: Repository, challenge: Challenge) -> str | None:
        """Return a header with the account's token. A failure is not raised, because the runtime may get a token."""
        try:
            return f"Bearer {await self._get_token(repository.registry, challenge, account.password)}"
        except UnavailableError as error:
            status = error.__cause__.status if isinstance(error.__cause__, RefusedError) else None
            if status == 403:
                self._deny(account, repository, str(error))
            else:
                self._pause(account, KEEP_S if status else RETRY_S, str(error))
            return None

    def _deny(self, account: _Account, repository: Repository, why: str) -> None:
        """Record a refusal that can mean either a wrong password or a repository that the account may not pull."""
        self._denied.put((account, repository), value=True)
        if account.was_denied and not account.has_worked:
            self._pause(account, KEEP_S, why)
        account.was_denied = True

    def _pause(self, account: _Account, seconds: float, why: str) -> None:
        account.paused_until, account.has_worked = asyncio.get_running_loop().time() + seconds, False
        self._bypasses.report(Cause.LOGIN_FAILED, account.host, why)
