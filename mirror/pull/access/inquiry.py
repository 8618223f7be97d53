"""Puts the further questions of `mirror.pull.access.proof` to a registry. No request here counts as a pull.

- A 403 that could end a grant costs a GET for `/v2/`, or two requests to the token server that has sent it. They show
  whether this node is banned.
- A 401 for a password with a grant costs a login without a repository, which shows whether the password is revoked.
- A 403 or 404 for an image costs a GET for the list of tags, and a HEAD for up to three of them. They show whether only
  that image is refused or deleted.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from mirror.core.errors import RefusedError, SourceError
from mirror.pull.access.proof import Others, Proof, Question, prove
from mirror.upstream.accounts import UNKNOWN_LOGIN
from mirror.upstream.challenge import allows_pulls, is_basic
from mirror.upstream.harbor import BLOCKED
from mirror.upstream.source import SHOWING_S_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from mirror.core.content.source import Request
    from mirror.pull.access.proof import Evidence
    from mirror.upstream.endpoints import Endpoint
    from mirror.upstream.source import Upstream
    from mirror.upstream.token_request import TokenRequest

_UNANSWERED: Final = {
    Question.NODE: False,
    Question.PASSWORD: False,
    Question.OTHERS: Others.UNANSWERED,
    Question.PUBLIC: True,
}
"""What is assumed if a question gets no answer. None of these admits a client."""


@dataclass(slots=True)
class Inquiry:
    """The questions about one refused `request`.

    - `is_public` returns whether a request would be served without a password.
    - `host` has refused it. If that is unknown, the hosts are asked in the order of a download.
    - `token_request` is what the token server has refused, if it was that server.
    """

    upstream: Upstream
    request: Request
    is_public: Callable[[Request], Awaitable[bool]] | None = None
    host: Endpoint | None = None
    token_request: TokenRequest | None = None
    _served: Request | None = None

    async def conclude(self, seen: Evidence) -> Proof:
        """Ask until the evidence proves something, or proves nothing."""
        while isinstance(result := prove(seen), Question):
            answer: Any = _UNANSWERED[result]
            with suppress(SourceError, TimeoutError):
                async with asyncio.timeout(SHOWING_S_MAX):
                    answer = await self._ask(result, seen)
            seen = replace(seen, **{result.value: answer})
        return result

    async def _ask(self, question: Question, seen: Evidence) -> object:
        match question:
            case Question.NODE:
                return await self._host_refuses_node() or (seen.has_grant and await self._token_server_refuses_node())
            case Question.PASSWORD:
                return await self._log_in() == 401
            case Question.OTHERS:
                return await (self._others_at(self.host, self.request) if self.host else self._others(seen))
            case Question.PUBLIC:
                assert self.is_public is not None
                assert self._served is not None
                return await self.is_public(self._served)

    async def _host_refuses_node(self) -> bool:
        """Whether even `/v2/` is forbidden. A cache that has never served this agent is skipped in a download too."""
        upstream = self.upstream
        route = upstream.route(self.request)
        hosts = [self.host] if self.host else [each for each in route if each is route[-1] or upstream.has_served(each)]
        for host in hosts:
            with suppress(SourceError):
                if await upstream.greet_at(host, self.request) == 403:
                    return True
        return False

    async def _token_server_refuses_node(self) -> bool:
        """Some token servers answer 403 to all strangers, and others to all wrong passwords. A firewall does both."""
        if self.token_request is None:
            return False
        anonymous = self.token_request.anonymous()
        for request in anonymous, replace(anonymous, authorization=UNKNOWN_LOGIN):
            if (await self.upstream.tokens.pass_on(self.request.repository.registry, request))[0] != 403:
                return False
        return True

    async def _log_in(self) -> int | None:
        """Log in as `docker login` does, at the server that has refused the password. None if that is unknown."""
        registry = self.request.repository.registry
        if (refused := self.token_request) and not refused.has_identity_token:
            anonymous = refused.anonymous()
            query = tuple(each for each in anonymous.query if each[0] != "scope")
            login = replace(anonymous, query=query, authorization=refused.login)
            return (await self.upstream.tokens.pass_on(registry, login))[0]
        hosts = self.upstream.route(self.request)
        if refused or not is_basic(self.request.authorization) or len(hosts) != 1:
            return None
        return await self.upstream.tokens.check_login(registry, hosts[0], None, self.request.authorization)

    async def _others(self, seen: Evidence) -> Others:
        """Any host can show that the client gets an image, but only the last one that it gets none."""
        last = self.upstream.route(self.request)[-1:]
        found = Others.UNANSWERED

        async def ask(host: Endpoint, sent: Request) -> Others:
            nonlocal found
            has_last_word = host in last and sent.authorization == self.request.authorization
            try:
                others = await self._list_and_try(host, sent)
            except RefusedError as refusal:
                found = _of_refused_list(refusal) if has_last_word else found
                if refusal.has_challenge:
                    raise
            else:
                if others is Others.SERVED or (others is Others.NONE and seen.has_grant):
                    return others
                found = others if has_last_word else found
            raise RefusedError(404)  # a mirror that has no lists does not refuse the agent, so the next host is asked

        with suppress(SourceError):
            return await self.upstream.ask_hosts(replace(self.request, is_decisive=False), ask)
        return found

    async def _others_at(self, host: Endpoint, request: Request) -> Others:
        try:
            return await self._list_and_try(host, request)
        except RefusedError as refusal:
            return _of_refused_list(refusal)

    async def _list_and_try(self, host: Endpoint, request: Request) -> Others:
        """Raises `SourceError` if the client gets no list.

        The list alone proves nothing, because some registries send it to clients that may not pull. A 404 hides nothing
        from a token that allows pulls: the registry has then lost its storage.
        """
        tags = await self.upstream.tags_at(host, request)
        if not (tags and host.resolves):
            return Others.NONE
        is_lost = allows_pulls(request.authorization or "", request.repository.name)
        for tag in tags:
            by_tag = replace(request, reference=tag, size=None, is_decisive=False)
            refusal = await self.upstream.head_at(host, by_tag)
            if refusal is None or refusal.status == BLOCKED:
                self._served = by_tag
                return Others.SERVED
            if refusal.status != 404:
                is_lost = False
        return Others.NONE if is_lost else Others.REFUSED


def _of_refused_list(refusal: RefusedError) -> Others:
    return Others.REFUSED if refusal.status == 404 else Others.LIST_REFUSED
