"""Asks whether a client without a password could pull a manifest, at the hosts that its runtime would try.

Only a success proves that. A challenge does not show that an image is private, because public ones need tokens too.
Neither does the refusal of a listed mirror, because the runtime then goes on to the next host.

The agent's own logins apply, since they would serve that client too. Only HEAD is sent, which counts as no pull.

If a firewall keeps the agent from the token server, the runtime fetches the token (`mirror.pull.outages.probes`).
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from mirror.core.errors import RefusedError, SourceError, UnavailableError
from mirror.upstream.challenge import Challenge
from mirror.upstream.error_responses import is_caused_by, lacks_ca
from mirror.upstream.harbor import BLOCKED
from mirror.upstream.health import Server

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from mirror.core.content.source import Request
    from mirror.core.oci import Repository
    from mirror.upstream.endpoints import Endpoint
    from mirror.upstream.source import Upstream

    RuntimeToken = Callable[[Repository, Challenge], Awaitable[str | None]]
    """Has the runtime fetch an anonymous token. None means that it got none."""

HOST_S_MAX: Final = 60.0
"""The time limit for all requests to one host."""


class Visibility(Enum):
    """What the hosts say about a manifest's repository."""

    PUBLIC = auto()
    PRIVATE = auto()
    UNKNOWN = auto()


async def ask_anonymously(
    upstream: Upstream, request: Request, runtime_token: RuntimeToken, *, may_be_deleted: bool
) -> tuple[Visibility, RefusedError | None]:
    """Return a repository's visibility, and the refusal if it is public but this manifest is blocked.

    Only a manifest shows that a repository is public, with one exception. `may_be_deleted` means that the repository
    was public, and that nobody has just got this manifest. A 404 then leaves it public if it has no image left.
    """
    found = Visibility.UNKNOWN
    endpoints = upstream.route(request)
    for endpoint in endpoints:
        try:
            async with asyncio.timeout(HOST_S_MAX):
                visibility, refusal = await _ask_host(
                    upstream,
                    endpoint,
                    request,
                    runtime_token,
                    is_last=endpoint is endpoints[-1],
                    may_be_deleted=may_be_deleted,
                )
        except (SourceError, TimeoutError) as error:
            if lacks_ca(error):  # the runtime may trust this cache, and then goes no further
                break
            continue
        if visibility is Visibility.PUBLIC:
            return visibility, refusal
        # A mirror that has never served this agent may refuse everybody, while the registry is only down.
        if visibility is Visibility.PRIVATE and (endpoint is endpoints[-1] or upstream.has_served(endpoint)):
            found = visibility
    if any(upstream.has_postponed_login(request.repository, each) for each in endpoints):
        return Visibility.UNKNOWN, None
    return found, None


async def _ask_host(
    upstream: Upstream,
    endpoint: Endpoint,
    request: Request,
    runtime_token: RuntimeToken,
    *,
    is_last: bool,
    may_be_deleted: bool,
) -> tuple[Visibility, RefusedError | None]:
    refusal = await upstream.head_at(endpoint, request)
    if refusal and refusal.status == 401 and (challenge := Challenge.find(refusal.headers)):
        try:
            token = await _fetch_token(upstream, request, challenge, runtime_token)
        except UnavailableError as error:
            return Visibility.PRIVATE if is_caused_by(error, RefusedError) else Visibility.UNKNOWN, None
        request = replace(request, authorization=f"Bearer {token}")
        refusal = await upstream.head_at(endpoint, request)
    if refusal is None or refusal.status == BLOCKED:
        return Visibility.PUBLIC, refusal
    if refusal.status == 401:
        return Visibility.PRIVATE, None
    if refusal.status not in {403, 404} or (refusal.status == 404 and not is_last):
        return Visibility.UNKNOWN, None
    # The manifest is blocked or deleted, or the whole repository is closed. Its other images tell which.
    with suppress(RefusedError):
        serves = await upstream.serves_any_at(endpoint, request)
        if serves or (serves is None and may_be_deleted and refusal.status == 404):
            return Visibility.PUBLIC, refusal if refusal.status == 403 else None
    # A host that asks for no login hides nothing. Its 404 may come from a proxy whose registry has stopped.
    is_closed = refusal.status == 403 or request.authorization is not None
    return Visibility.PRIVATE if is_closed else Visibility.UNKNOWN, None


async def _fetch_token(upstream: Upstream, request: Request, challenge: Challenge, runtime_token: RuntimeToken) -> str:
    """Return an anonymous token. Raises `UnavailableError`."""
    repository = request.repository
    try:
        return await upstream.tokens.fetch_for_check(repository.registry, challenge, request.user_agent)
    except UnavailableError as error:
        is_cut_off = upstream.condition.was_never_reached(repository.registry, Server.TOKENS)
        is_forbidden = is_caused_by(error, PermissionError)  # no probe may go where the address guard forbids it
        if is_cut_off and not is_forbidden and (token := await runtime_token(repository, challenge)):
            return token
        raise
