"""Asks whether a client without a password could pull a manifest, at the hosts that its runtime would try.

Only a success proves that. A challenge does not show that an image is private, because public ones need tokens too.
Neither does the refusal of a listed mirror, because the runtime then goes on to the next host.

A node that adds credentials asks again without them, or *bare*, because only that shows whether an image is public. It
cannot do without a client certificate. Only HEAD is sent, which counts as no pull.

If a firewall keeps the agent from the token server, the runtime fetches the token (`mirror.pull.outages.probes`).

A node cannot tell whether a repository is public if it has a client certificate for the registry, or reaches it only
through a cache that needs its credentials. A base layer that only such repositories have is then downloaded once for
each of them.
"""

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from mirror.core.content.source import Request
from mirror.core.errors import RefusedError, SourceError, UnavailableError
from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import Digest, Kind
from mirror.p2p.cluster.grant_clients import ANYBODY
from mirror.pull.access.inquiry import Inquiry
from mirror.pull.access.open_here import ABANDONED_S
from mirror.pull.access.proof import Asker, Evidence, Fact, Proof
from mirror.upstream.challenge import Challenge, allows_pulls
from mirror.upstream.error_responses import causes, is_caused_by, lacks_ca
from mirror.upstream.health import Server
from mirror.upstream.token_request import TokenRequest

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable, Sequence

    from cachetools import TTLCache

    from mirror.core.oci import Repository
    from mirror.p2p.cluster.grant_clients import ClientIds
    from mirror.pull.access.open_here import OpenHere
    from mirror.upstream.endpoints import Endpoint
    from mirror.upstream.source import Upstream

    RuntimeToken = Callable[[Repository, Challenge], Awaitable[str | None]]
    """Has the runtime fetch an anonymous token. None means that it got none."""

HOST_S_MAX: Final = 60.0
"""The time limit for all requests to one host."""
SKIP_S: Final = 600.0
"""How long a host that has failed gets no bare request. Behind a cache, a firewall may drop all of them."""


class Finding(NamedTuple):
    """What a host's answer to `request` proves about a `client`."""

    client: ClientIds
    request: Request
    proof: Proof
    refusal: RefusedError | None

    @property
    def may_pull(self) -> bool:
        """Whether the client may pull from the repository, or at least this image."""
        return self.proof.fact not in {Fact.NOTHING, Fact.DENIED}


class AnonymousRequests:
    """Repeats requests without their password. It records nothing."""

    def __init__(self, upstream: Upstream, open_here: OpenHere, runtime_token: RuntimeToken) -> None:
        self._upstream = upstream
        self._open = open_here
        self._runtime_token = runtime_token
        self._failed: TTLCache[Hashable, None] = expiring_cache(SKIP_S)  # by URL

    async def ask(
        self, cause: Request, *, needs_login: bool = False, further: Sequence[Digest] = (), skips_bare: bool = False
    ) -> list[Finding]:
        """Return what the hosts prove. The last finding decides on this node.

        `needs_login` is as in `Evidence`. If the manifest is served, the `further` ones are tried with the same token,
        and the result is about the first that is refused. With `skips_bare`, a yes needs no bare request.
        """
        repository = cause.repository
        # Ask the hosts that the client would ask, with its User-Agent, because some hosts admit only known ones.
        request = Request(repository, Kind.MANIFEST, cause.reference)
        request = replace(request, all_or_nothing=cause.all_or_nothing, user_agent=cause.user_agent)
        seen = Evidence(asker=Asker.CHECK, status=0, needs_login=needs_login)
        clients = self._open.credentials.own(repository)
        own = await self._ask_hosts(request, seen, further, is_bare=False)
        if not (own and clients) or (own.may_pull and (skips_bare or ANYBODY in own.client)):
            return [own] if own else []
        found = [own] if own.may_pull else [own._replace(client=each) for each in clients]
        can_ask = self._open.can_ask_bare(repository)
        if can_ask and (bare := await self._ask_hosts(request, seen, further, is_bare=True)):
            return [*found, bare] if bare.may_pull and not own.may_pull else [bare, *found]
        self._open.needs_credentials(repository)
        # What is refused with credentials is not public. Neither is what no node can confirm to be so.
        grants = self._open.grants
        is_abandoned = grants.last(repository, [ANYBODY]) and grants.age_s(repository, [ANYBODY]) > ABANDONED_S
        if is_abandoned or not own.may_pull:
            found.insert(0, own._replace(client=[ANYBODY], proof=Proof(Fact.DENIED)))
        return found

    async def _ask_hosts(
        self, request: Request, seen: Evidence, further: Sequence[Digest], *, is_bare: bool
    ) -> Finding | None:
        upstream = self._upstream
        repository = request.repository
        denial = None
        hosts = upstream.route(request)
        for host in hosts:
            if is_bare and host.url in self._failed:
                continue
            login = await upstream.logins.login_for(repository, host)
            client = [ANYBODY] if is_bare else self._open.credentials.without_password(repository, login)
            asked = replace(host, headers=(), takes_login=False) if is_bare else host
            seen = replace(seen, is_last_host=host is hosts[-1])
            try:
                async with asyncio.timeout(HOST_S_MAX):
                    finding = await self._ask_host(asked, client, request, seen, further)
            except (SourceError, TimeoutError) as error:
                if is_bare:
                    self._failed[host.url] = None
                if lacks_ca(error):  # the runtime may trust this cache, and then goes no further
                    break
                continue
            if finding.may_pull:
                return finding
            if login and not is_bare and upstream.logins.has_postponed(repository, host):
                return None
            # A mirror may refuse everybody, or all who lack this node's credentials, while the registry is only down.
            has_word = upstream.has_served(host) and not (is_bare and (login or host.headers))
            if finding.proof.fact is Fact.DENIED and (seen.is_last_host or has_word):
                denial = finding
        return denial

    async def _ask_host(
        self, host: Endpoint, client: ClientIds, request: Request, seen: Evidence, further: Sequence[Digest]
    ) -> Finding:
        upstream = self._upstream
        repository = request.repository
        # The node's headers would go to the token server too.
        is_bare = ANYBODY in client and ANYBODY not in self._open.credentials.without_password(repository)
        has_grant = bool(self._open.grants.last(repository, client))
        seen = replace(seen, has_grant=has_grant, is_restricted=self._open.is_restricted(repository, client))
        token_request = None
        refusal = await upstream.head_at(host, request)
        if refusal and refusal.status == 401 and (challenge := Challenge.find(refusal.headers)):
            try:
                token = await self._fetch_token(request, challenge, is_bare=is_bare)
            except UnavailableError as error:
                if not (refusal := next((each for each in causes(error) if isinstance(each, RefusedError)), None)):
                    raise
                token_request = TokenRequest.of(challenge, None, request.user_agent)
            else:
                request = replace(request, authorization=f"Bearer {token}")
                refusal = await upstream.head_at(host, request)
        for digest in further if refusal is None else ():
            other = await upstream.head_at(host, request.by_digest(digest))
            if other and other.status in {401, 403}:
                request = request.by_digest(digest)
                refusal = other
                break
        seen = replace(
            seen,
            status=refusal.status if refusal else 200,
            at_token_server=token_request is not None,
            has_logged_in=request.authorization is not None,
            token_allows_pulls=allows_pulls(request.authorization or "", repository.name),
        )
        proof = await Inquiry(upstream, request, host=host, token_request=token_request).conclude(seen)
        return Finding(client, request, proof, refusal)

    async def _fetch_token(self, request: Request, challenge: Challenge, *, is_bare: bool) -> str:
        """Return an anonymous token. Raises `UnavailableError`."""
        repository = request.repository
        try:
            tokens = self._upstream.tokens
            return await tokens.fetch_for_check(repository.registry, challenge, request.user_agent, is_bare=is_bare)
        except UnavailableError as error:
            is_cut_off = self._upstream.condition.was_never_reached(repository.registry, Server.TOKENS)
            is_forbidden = is_caused_by(error, PermissionError)  # no probe may go where the address guard forbids it
            if (
                is_cut_off
                and not (is_bare or is_forbidden)
                and (token := await self._runtime_token(repository, challenge))
            ):
                return token
            raise
