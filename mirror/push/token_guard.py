"""Keeps the push token from reaching a registry through a port that mirrors registries.

A registry asks for a login with a *challenge*: a `WWW-Authenticate` header that names a token server, the *realm*. A
client that is logged in to the agent takes a relayed challenge for the agent's own, and would send its push token to
the registry's realm. So the agent replaces the realm with a URL on the agent, and sees the credentials first:

    the token request has               the agent
    no credentials                      redirects it to the registry's token server
    the push token                      fetches an anonymous token instead
    other credentials in a form (POST)  redirects it
    other credentials in a header       fetches the token with them, since clients drop headers on a redirect

The agent fetches a token only for a GET. A POST that it cannot redirect gets 404, after which clients send a GET.

The agent's URL contains the registry's realm and a MAC of it. So a client cannot make the agent contact a server of the
client's choice, and the agent keeps no state that a restart could lose.

Source: distribution's "Token Authentication Specification" and "OAuth2 Token Authentication".
"""

from __future__ import annotations

import base64
import hmac
import re
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, unquote, urlencode

from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response

from mirror.core.errors import Code, SourceError, error_body
from mirror.core.oci import InvalidReferenceError, parse_registry
from mirror.pull.oci_api.request import read_registry
from mirror.push.token import PREFIX, has_token, without_token
from mirror.upstream.challenge import Challenge

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from gossip import ClusterSecret
    from mirror.upstream.source import Upstream

REALM_PATH: Final = "/-/registry-token/"

_CHALLENGE: Final = b"www-authenticate"
_ERROR: Final = re.compile(rb'[\s,]error\s*=\s*"?([a-z_]+)')
_NOT_QUOTABLE: Final = re.compile(r'["\\]')
_URL_CHARACTERS: Final = "%/:?=&@[]!$'()*+,;"


class TokenGuard:
    """Middleware for the ports that relay the challenges of `upstream`."""

    def __init__(self, secret: ClusterSecret, upstream: Upstream) -> None:
        self._keys = secret.derive_all(b"skvaller token realm")
        self._upstream = upstream

    def in_front_of(self, app: ASGIApp, itself: str = "") -> ASGIApp:
        """Return middleware that guards `app`.

        If the app serves only one registry, `itself` is that registry's name.
        """

        async def answer(scope: Scope, receive: Receive, send: Send) -> None:
            async def send_guarded(message: Message) -> None:
                if message["type"] == "http.response.start" and message["status"] >= 400:
                    message["headers"] = self._with_own_realm(list(message.get("headers", ())), scope, itself)
                await send(message)

            if scope["path"].startswith(REALM_PATH):
                response = await self._answer_token_request(Request(scope, receive))
                await response(scope, receive, send)
            else:
                scope["headers"] = without_token(scope["headers"])
                await app(scope, receive, send_guarded)

        return answer

    def _with_own_realm(
        self, headers: list[tuple[bytes, bytes]], scope: Scope, itself: str
    ) -> list[tuple[bytes, bytes]]:
        """Return the headers with a bearer challenge that names the agent's realm.

        The challenge is rebuilt rather than edited, because a client might find a second realm in the registry's text.
        A bearer challenge that cannot be rebuilt is dropped.
        """
        bearers = [value for name, value in headers if name == _CHALLENGE and b"bearer" in value.lower()]
        others = [(name, value) for name, value in headers if name != _CHALLENGE or value not in bearers]
        challenge = Challenge.find(("www-authenticate", each.decode(errors="replace")) for each in bearers)
        if challenge is None:
            return others
        try:
            target = f"{itself or parse_registry(read_registry(scope))} {challenge.realm}"
        except InvalidReferenceError:
            return others
        encoded = base64.urlsafe_b64encode(target.encode()).decode().rstrip("=")
        realm = f"http://{Headers(scope=scope).get('host')}{REALM_PATH}{_mac(self._keys[0], encoded)}/{encoded}"
        error = _ERROR.search(b",".join(bearers))  # clients renew their token only if the error is named
        fields = {"realm": realm, "service": challenge.service, "scope": challenge.scope}
        fields["error"] = error[1].decode() if error else ""
        text = ",".join(f'{name}="{_NOT_QUOTABLE.sub("", value)}"' for name, value in fields.items() if value)
        return [(_CHALLENGE, f"Bearer {text}".encode()), *others]

    async def _answer_token_request(self, http: Request) -> Response:
        """Answer a request to the agent's realm, as the table in the module's docstring says."""
        mac, _, encoded = http.scope["path"].removeprefix(REALM_PATH).partition("/")
        if not any(hmac.compare_digest(mac.encode(), _mac(key, encoded).encode()) for key in self._keys):
            return _refusal(404, "no registry of this cluster has named this token server")
        registry, _, realm = base64.urlsafe_b64decode(encoded + "==").decode().partition(" ")
        query, authorization = http.query_params.multi_items(), http.headers.get("authorization")
        try:
            form = unquote((await http.body()).decode("latin-1"))
        except ClientDisconnect:
            return _refusal(400, "the request is incomplete")
        has_push_token = PREFIX in f"{form} {query}" or any(map(has_token, http.headers.getlist("authorization")))
        if has_push_token:
            query = [(name, value) for name, value in query if name in {"service", "scope"} and PREFIX not in value]
            authorization = None
        url = f"{realm}{'&' if '?' in realm else '?'}{urlencode(query)}" if query else realm
        if not has_push_token and authorization is None:
            return Response(status_code=307, headers={"Location": quote(url, safe=_URL_CHARACTERS)})
        if http.method != "GET":
            return _refusal(404, "request a token with GET")  # which clients then do
        try:
            token = await self._upstream.token(registry, Challenge(url), authorization)
        except SourceError as error:
            return _refusal(401, str(error))  # not 5xx: clients would repeat a wrong password, which locks accounts
        return JSONResponse({"token": token, "access_token": token})


def _mac(key: bytes, text: str) -> str:
    return hmac.digest(key, text.encode(), "sha256").hex()[:32]


def _refusal(status: int, message: str) -> Response:
    body = error_body(Code.DENIED, message.encode(errors="replace").decode())
    return Response(body, status, media_type="application/json")
