"""Leads a client's token request to the agent instead of the registry's token server, where the client needs that.

A registry asks for a login with a *challenge*: a `WWW-Authenticate` header that names a token server, the *realm*. In
six cases, the agent replaces the realm with a URL on the agent, and repeats the client's token request:

- The repository is not known to be public, so the agent has to see the password (`mirror.pull.access.logins`).
- The token server needs TLS settings, such as a company's own CA. containerd contacts it with the TLS settings of the
  host that sent the challenge, and it has none for the mirror.
- The client is containerd, and the registry has a private address or no TLS. containerd's destination policy lets such
  a registry name a token server of the same kind, but does not let the agent name it.
- That policy is enforced, and containerd has come without TLS. A token server could then lead it to any port on
  loopback, so this client is *confined*: it is not redirected either.
- The registry has the rule `refused = "keep"`. A runtime that cannot log in does not come back for the last known
  image. So it gets a token from the agent anyway, which stands for `NO_LOGIN`. A Basic challenge becomes a bearer
  challenge for the same reason. But the kubelet tries a pod's next pull secret only after a failure, so a working
  registry's refusal of a password is relayed first (`mirror.pull.next_secret`).
- The runtime pulls for a prefetch job, with a ticket that only the agent knows (`mirror.upstream.prefetch_logins`).

`mirror.pull.token_answers` decides what the client gets there.

Copying TLS settings to the mirror's entry in hosts.toml would be less safe. A cache's `skip_verify` would apply to the
registry's token server too. And for an http host with TLS settings, containerd falls back to plain HTTP when port 443
does not answer, also in a token request that carries a password.

The agent's URL contains the registry's realm and a MAC of it. So a client cannot make the agent contact a server of the
client's choice.

Source: distribution's "Token Authentication Specification" and "OAuth2 Token Authentication"; containerd's
internal/netpolicy.
"""

import hmac
import re
import secrets
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl

from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from mirror.core.observability.repeats import OWN_CLIENT
from mirror.core.oci import InvalidReferenceError, Repository, parse_registry
from mirror.pull.access.clients import OWN_REALM
from mirror.pull.oci_api.realm_origin import realm_origin
from mirror.pull.oci_api.request import read_registry, read_repository
from mirror.pull.policy import Policy
from mirror.pull.token_answers import OWN_TOKEN, Realm, TokenAnswers, token_error
from mirror.upstream.challenge import Challenge
from mirror.upstream.token_request import TokenRequest

if TYPE_CHECKING:
    from collections.abc import Callable

    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from gossip import ClusterSecret
    from mirror.pull.access.logins import PrivateLogins
    from mirror.upstream.source import Upstream

REALM_PATH: Final = "/-/registry-token/"
_OWN_BEARER: Final = f"Bearer {OWN_TOKEN}".encode()
_CHALLENGE: Final = b"www-authenticate"
_ERROR: Final = re.compile(rb'[\s,]error\s*=\s*"?([a-z_]+)')
_NOT_QUOTABLE: Final = re.compile(r'["\\]')


class TokenEndpoint:
    """Middleware for the ports that pass on the challenges of `upstream`."""

    def __init__(
        self, secret: ClusterSecret | None, upstream: Upstream, policy: Callable[[], Policy], logins: PrivateLogins
    ) -> None:
        self._logins = logins
        self._keys = secret.derive_all(b"skvaller token realm 2") if secret else (secrets.token_bytes(32),)
        self._upstream = upstream
        self._answers = TokenAnswers(upstream, policy, logins)

    def in_front_of(self, app: ASGIApp, itself: str = "") -> ASGIApp:
        """Return middleware that wraps `app`.

        If the app serves only one registry, `itself` is that registry's name.
        """

        async def answer(scope: Scope, receive: Receive, send: Send) -> None:
            async def send_with_realm(message: Message) -> None:
                if message["type"] == "http.response.start" and message["status"] >= 400:
                    message["headers"] = self._with_own_realm(list(message.get("headers", ())), scope, itself)
                await send(message)

            if scope["path"].startswith(REALM_PATH):
                response = await self._answer_token_request(Request(scope, receive))
                await response(scope, receive, send)
            else:
                scope["headers"] = [
                    (name, value.replace(_OWN_BEARER, b"Basic ", 1) if name == b"authorization" else value)
                    for name, value in scope["headers"]
                ]
                await app(scope, receive, send_with_realm)

        return answer

    def _shows_realm(self, scope: Scope, registry: str, challenge: Challenge | None) -> bool:
        """Whether the client gets a bearer challenge unchanged. `challenge` is None if it cannot be parsed."""
        if self._upstream.destinations.must_confine(scope):
            return False
        if challenge is None:
            return True
        needs_tls_settings = self._upstream.tokens.needs_tls_settings(registry, challenge.realm)
        return not (needs_tls_settings or self._answers.may_be_forbidden(scope, registry, challenge.realm))

    def _private(self, scope: Scope, itself: str, challenge: Challenge) -> Repository | None:
        """Return the repository of a request, if the agent has to see the client's password."""
        repository = read_repository(scope, itself)
        if repository is None or challenge.realm.startswith(OWN_REALM):
            return repository
        # A token server that only the runtime reaches would cost every pull a wait.
        is_unusable = self._answers.is_unusable(repository.registry, challenge.realm)
        is_in_vain = is_unusable and not self._logins.has_cover(repository)
        is_guarded = self._logins.guards(repository)
        if is_guarded and is_in_vain:
            self._logins.test_again(repository.registry, challenge)
        return repository if is_guarded and not is_in_vain else None

    def _with_own_realm(
        self, headers: list[tuple[bytes, bytes]], scope: Scope, itself: str
    ) -> list[tuple[bytes, bytes]]:
        """Return the headers with a bearer challenge that names the agent's realm, if the client needs that.

        The challenge is rebuilt rather than edited, because a client might find a second realm in the registry's text.
        A bearer challenge that cannot be rebuilt is dropped.
        """
        if Headers(scope=scope).get("user-agent") == OWN_CLIENT:  # it gets its tokens from `Upstream` directly
            return headers
        bearers = [value for name, value in headers if name == _CHALLENGE and b"bearer" in value.lower()]
        others = [(name, value) for name, value in headers if value not in bearers]
        challenge = Challenge.find(("www-authenticate", each.decode(errors="replace")) for each in bearers)
        try:
            registry = itself or parse_registry(read_registry(scope))
        except InvalidReferenceError:
            return others
        keeps = self._answers.keeps(registry)
        if (
            keeps
            and not bearers
            and any(name == _CHALLENGE and value[:5].lower() == b"basic" for name, value in others)
        ):
            challenge = Challenge("", registry)  # the empty realm stands for Basic
        private = self._private(scope, itself, challenge) if challenge else None
        if challenge and (keeps or private or self._upstream.prefetch_logins.expects(registry, scope["path"])):
            others = [each for each in others if each[0] != _CHALLENGE]
        elif self._shows_realm(scope, registry, challenge):
            return headers
        if challenge is None:
            return others
        is_download = scope["method"] == "GET" and ":" in scope["path"].rpartition("/")[2]
        encoded = Realm(registry, challenge.realm, private, is_download).encode()
        realm = f"{realm_origin(scope)}{REALM_PATH}{_mac(self._keys[0], encoded)}/{encoded}"
        error = _ERROR.search(b",".join(bearers))  # clients renew their token only if the error is named
        fields = {"realm": realm, "service": challenge.service, "scope": challenge.scope}
        fields["error"] = error[1].decode() if error else ""
        text = ",".join(f'{name}="{_NOT_QUOTABLE.sub("", value)}"' for name, value in fields.items() if value)
        return [(_CHALLENGE, f"Bearer {text}".encode()), *others]

    async def _answer_token_request(self, http: Request) -> Response:
        """Answer a request to the agent's realm."""
        mac, _, encoded = http.scope["path"].removeprefix(REALM_PATH).partition("/")
        if not any(hmac.compare_digest(mac.encode(), _mac(key, encoded).encode()) for key in self._keys):
            return token_error(404, "no registry of this cluster has named this token server")
        try:
            form = parse_qsl((await http.body()).decode(errors="replace"), keep_blank_values=True)
        except ClientDisconnect:
            return token_error(400, "the request is incomplete")
        realm = Realm.decode(encoded)
        request = TokenRequest(
            realm.url,
            tuple(http.query_params.multi_items()),
            tuple(form) if http.method == "POST" else None,
            http.headers.get("authorization"),
            http.headers.get("user-agent"),
        )
        return await self._pass_on(http, request, realm)

    async def _pass_on(self, http: Request, request: TokenRequest, realm: Realm) -> Response:
        return await self._answers.answer(http.scope, request, realm)


def _mac(key: bytes, text: str) -> str:
    return hmac.digest(key, text.encode(), "sha256").hex()[:32]
