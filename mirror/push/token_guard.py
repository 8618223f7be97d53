"""Keeps the push token from reaching a registry through a port that mirrors registries.

A client that is logged in to the agent takes a relayed challenge for the agent's own, and would send its push token to
the registry's token server. So with push on, every token request comes to the agent (`mirror.pull.token_endpoint`), and
one with the push token gets an anonymous token.
"""

from dataclasses import replace
from typing import TYPE_CHECKING

from mirror.pull.token_endpoint import TokenEndpoint
from mirror.push.token import PREFIX, has_token, without_token

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.types import ASGIApp, Receive, Scope, Send

    from mirror.pull.token_answers import Realm
    from mirror.upstream.challenge import Challenge
    from mirror.upstream.token_request import TokenRequest


class TokenGuard(TokenEndpoint):
    """A `TokenEndpoint` that replaces every realm, and removes the push token from requests."""

    def in_front_of(self, app: ASGIApp, itself: str = "") -> ASGIApp:
        """Return middleware that guards `app`. If the app serves only one registry, `itself` is its name."""

        async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
            scope["headers"] = without_token(scope["headers"])
            await app(scope, receive, send)

        return super().in_front_of(guarded, itself)

    def _shows_realm(self, scope: Scope, registry: str, challenge: Challenge | None) -> bool:
        return False

    async def _pass_on(self, http: Request, request: TokenRequest, realm: Realm) -> Response:
        is_in_header = any(map(has_token, http.headers.getlist("authorization")))
        if PREFIX not in f"{request.form} {request.query}" and not is_in_header:
            return await super()._pass_on(http, request, realm)
        anonymous = request.anonymous()
        query = tuple((name, value) for name, value in anonymous.query if PREFIX not in value)
        return await self._answers.fetch(realm, replace(anonymous, query=query))
