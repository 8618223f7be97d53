"""Fetches a client's token from a token server that needs TLS settings, such as a company's own CA.

A registry asks for a login with a *challenge*: a `WWW-Authenticate` header that names a token server, the *realm*.
containerd contacts that server with the TLS settings of the host that sent the challenge, and it has none for the
mirror. So the agent replaces such a realm with a URL on the agent, and fetches the token with the client's credentials.

Copying the settings to the mirror's entry in hosts.toml would be less safe. A cache's `skip_verify` would apply to the
registry's token server too. And for an http host with TLS settings, containerd falls back to plain HTTP when port 443
does not answer, also in a token request that carries a password.

The agent fetches a token only for a GET. A POST that it cannot redirect gets 404, after which clients send a GET.

The agent's URL contains the registry's realm and a MAC of it. So a client cannot make the agent contact a server of the
client's choice.

Source: distribution's "Token Authentication Specification" and "OAuth2 Token Authentication".
"""

from __future__ import annotations

import base64
import hmac
import re
import secrets
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, unquote, urlencode

from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response

from mirror.core.errors import Code, SourceError, error_body
from mirror.core.oci import InvalidReferenceError, parse_registry
from mirror.pull.oci_api.request import read_registry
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


class TokenRelay:
    """Middleware for the ports that relay the challenges of `upstream`."""

    def __init__(self, secret: ClusterSecret | None, upstream: Upstream) -> None:
        self._keys = secret.derive_all(b"skvaller token realm") if secret else (secrets.token_bytes(32),)
        self._upstream = upstream

    def in_front_of(self, app: ASGIApp, itself: str = "") -> ASGIApp:
        """Return middleware that wraps `app`.

        If the app serves only one registry, `itself` is that registry's name.
        """

        async def answer(scope: Scope, receive: Receive, send: Send) -> None:
            async def send_relayed(message: Message) -> None:
                if message["type"] == "http.response.start" and message["status"] >= 400:
                    message["headers"] = self._with_own_realm(list(message.get("headers", ())), scope, itself)
                await send(message)

            if scope["path"].startswith(REALM_PATH):
                response = await self._answer_token_request(Request(scope, receive))
                await response(scope, receive, send)
            else:
                await app(scope, receive, send_relayed)

        return answer

    def _shows_realm(self, registry: str, challenge: Challenge | None) -> bool:
        """Whether the client gets a bearer challenge unchanged. `challenge` is None if it cannot be parsed."""
        return challenge is None or not self._upstream.needs_tls_settings(registry, challenge.realm)

    def _with_own_realm(
        self, headers: list[tuple[bytes, bytes]], scope: Scope, itself: str
    ) -> list[tuple[bytes, bytes]]:
        """Return the headers with a bearer challenge that names the agent's realm, unless `_shows_realm`.

        The challenge is rebuilt rather than edited, because a client might find a second realm in the registry's text.
        A bearer challenge that cannot be rebuilt is dropped.
        """
        bearers = [value for name, value in headers if name == _CHALLENGE and b"bearer" in value.lower()]
        others = [(name, value) for name, value in headers if name != _CHALLENGE or value not in bearers]
        challenge = Challenge.find(("www-authenticate", each.decode(errors="replace")) for each in bearers)
        try:
            registry = itself or parse_registry(read_registry(scope))
        except InvalidReferenceError:
            return others
        if self._shows_realm(registry, challenge):
            return headers
        if challenge is None:
            return others
        target = f"{registry} {challenge.realm}"
        encoded = base64.urlsafe_b64encode(target.encode()).decode().rstrip("=")
        realm = f"http://{Headers(scope=scope).get('host')}{REALM_PATH}{_mac(self._keys[0], encoded)}/{encoded}"
        error = _ERROR.search(b",".join(bearers))  # clients renew their token only if the error is named
        fields = {"realm": realm, "service": challenge.service, "scope": challenge.scope}
        fields["error"] = error[1].decode() if error else ""
        text = ",".join(f'{name}="{_NOT_QUOTABLE.sub("", value)}"' for name, value in fields.items() if value)
        return [(_CHALLENGE, f"Bearer {text}".encode()), *others]

    async def _answer_token_request(self, http: Request) -> Response:
        """Answer a request to the agent's realm."""
        mac, _, encoded = http.scope["path"].removeprefix(REALM_PATH).partition("/")
        if not any(hmac.compare_digest(mac.encode(), _mac(key, encoded).encode()) for key in self._keys):
            return _refusal(404, "no registry of this cluster has named this token server")
        registry, _, realm = base64.urlsafe_b64decode(encoded + "==").decode().partition(" ")
        try:
            form = unquote((await http.body()).decode("latin-1"))
        except ClientDisconnect:
            return _refusal(400, "the request is incomplete")
        return await self._relay(http, form, registry, realm)

    async def _relay(self, http: Request, form: str, registry: str, realm: str) -> Response:
        """Redirect a token request to `realm` if the client can follow, and otherwise fetch the token."""
        url, authorization = token_url(realm, http.query_params.multi_items()), http.headers.get("authorization")
        # Clients drop the header on a redirect. An identity token works only in a POST.
        is_reachable = "grant_type=refresh_token" in form or not self._upstream.needs_tls_settings(registry, realm)
        if authorization is None and is_reachable:
            return Response(status_code=307, headers={"Location": quote(url, safe=_URL_CHARACTERS)})
        return await self._fetch(http, registry, url, authorization)

    async def _fetch(self, http: Request, registry: str, url: str, authorization: str | None) -> Response:
        if http.method != "GET":
            return _refusal(404, "request a token with GET")  # which clients then do
        try:
            token = await self._upstream.token(registry, Challenge(url), authorization)
        except SourceError as error:
            return _refusal(401, str(error))  # not 5xx: clients would repeat a wrong password, which locks accounts
        return JSONResponse({"token": token, "access_token": token})


def token_url(realm: str, query: list[tuple[str, str]]) -> str:
    """The URL of a token request with these parameters."""
    return f"{realm}{'&' if '?' in realm else '?'}{urlencode(query)}" if query else realm


def _mac(key: bytes, text: str) -> str:
    return hmac.digest(key, text.encode(), "sha256").hex()[:32]


def _refusal(status: int, message: str) -> Response:
    body = error_body(Code.DENIED, message.encode(errors="replace").decode())
    return Response(body, status, media_type="application/json")
