"""Decides what a client gets at the agent's realm (`mirror.pull.token_endpoint`): a token, a redirect or an error.

The token server gets the client's method, fields and User-Agent, and the client gets that server's status. So the
client decides by itself whether to repeat a POST as a GET.

A token that the agent issues itself is just a Basic header in another form.
"""

import asyncio
import base64
import hashlib
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import quote

from starlette.datastructures import Headers
from starlette.responses import JSONResponse, Response

from mirror.core.errors import Code, SourceError
from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import InvalidReferenceError, Repository, parse_image_name
from mirror.pull.access.clients import OWN_REALM
from mirror.pull.access.logins import StandInError
from mirror.pull.next_secret import NextSecret
from mirror.pull.oci_api.response import ErrorResponse
from mirror.pull.outages.probes import Probe
from mirror.pull.policy import Policy, Refused
from mirror.pull.token_rejections import TokenRejections
from mirror.upstream.challenge import NO_LOGIN, Challenge, is_basic
from mirror.upstream.health import Server
from mirror.upstream.prefetch_logins import is_ticket
from mirror.upstream.token_request import TokenRequest

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from cachetools import TTLCache
    from starlette.types import Scope

    from mirror.pull.access.logins import PrivateLogins
    from mirror.upstream.source import Upstream

REDIRECT_AFTER_S: Final = 2.0
"""How long the agent waits for a token server that the client can also ask itself."""
REDIRECTED_S: Final = 3600.0
"""How long clients are sent straight to a token server that has not answered the agent since it failed."""
PROBE_S_MAX: Final = 5.0
"""How long the agent tests whether a registry that has refused a password still works."""
OWN_TOKEN: Final = "skvaller-basic."  # noqa: S105 (a prefix)
"""The start of a token that the agent has issued itself."""

_URL_CHARACTERS: Final = "%/:?=&@[]!$'()*+,;"


class Realm(NamedTuple):
    """What the agent's URL stands for.

    - `url` is the registry's realm. It is empty for a Basic challenge.
    - `private` is the repository that was asked for, if it was not open then.
    - `is_download` means that the challenge was for a download by digest, which continues a pull.
    """

    registry: str
    url: str
    private: Repository | None
    is_download: bool

    def encode(self) -> str:
        """Return the realm as one part of a path."""
        name = self.private.name if self.private else ""
        text = f"{self.registry} {name} {self.is_download:d} {self.url}"
        return base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")

    @classmethod
    def decode(cls, encoded: str) -> Realm:
        """Read what `encode` has returned."""
        registry, name, is_download, url = base64.urlsafe_b64decode(encoded + "==").decode().split(" ", 3)
        return cls(registry, url, Repository(registry, name) if name else None, is_download == "1")


class TokenAnswers:
    """Answers token requests, and knows which token servers have failed the agent."""

    def __init__(self, upstream: Upstream, policy: Callable[[], Policy], logins: PrivateLogins) -> None:
        self._upstream = upstream
        self._logins = logins
        self._policy = policy
        self._rejections = TokenRejections()
        self._unusable: TTLCache[Hashable, bool] = expiring_cache(REDIRECTED_S)  # by realm
        self._next_secret = NextSecret()

    def may_be_forbidden(self, scope: Scope, registry: str, url: str) -> bool:
        """Whether the client's destination policy may keep it from the token server at `url`, but the agent can ask."""
        is_containerd = Headers(scope=scope).get("user-agent", "").startswith("containerd/")
        is_internal = is_containerd and self._upstream.tokens.is_internal(registry, url)
        return is_internal and not self.is_unusable(registry, url)

    def keeps(self, registry: str) -> bool:
        """Whether a registry has the rule `refused = "keep"`."""
        return self._policy().of(registry).refused is Refused.KEEP

    def is_unusable(self, registry: str, url: str) -> bool:
        """Whether the token server at `url` has failed the agent, and has not answered it since."""
        return url in self._unusable and self._upstream.condition.failing_s(registry, Server.TOKENS) != 0

    async def answer(self, scope: Scope, request: TokenRequest, realm: Realm) -> Response:
        """Fetch a client's token, or redirect the client to the registry's realm."""
        registry = realm.registry
        if is_ticket(request.login):
            return _own_token(request.login)
        if not realm.url or realm.url.startswith(OWN_REALM):
            return await self.fetch(realm, request)
        is_confined = self._upstream.destinations.must_confine(scope)
        is_unusable = self.is_unusable(registry, realm.url)
        if is_confined and is_unusable and not (realm.private or self.keeps(registry)):
            self._logins.test_again(registry, Challenge(realm.url))  # asking now would cost every pull a wait
            return token_error(503, f"the token server {request.server} does not answer the agent")
        must_stay = is_confined or self._upstream.tokens.needs_tls_settings(registry, realm.url)
        can_follow = request.authorization is None and not must_stay  # clients drop the header on a redirect
        redirect = Response(status_code=307, headers={"Location": quote(request.url, safe=_URL_CHARACTERS)})
        is_needless = is_unusable or not (request.login or self.keeps(registry))
        needs_agent = realm.private or self.may_be_forbidden(scope, registry, realm.url)
        if can_follow and is_needless and not needs_agent:
            return redirect
        if not is_unusable and (status := self._rejections.fallback(request)):  # the GET could not be redirected
            return _answered(request, status)
        return await self.fetch(realm, request, redirect if can_follow else None)

    async def fetch(self, realm: Realm, request: TokenRequest, redirect: Response | None = None) -> Response:
        """Return the token server's answer. If the agent cannot use that server, return `redirect` if there is one."""
        if not realm.url:  # no runtime answers a Basic challenge with an identity token
            return _own_token(None if request.has_identity_token else request.login)
        if realm.url.startswith(OWN_REALM):
            return self._stand_in(realm, request.login)
        try:
            return await self._fetch_token(realm, request, redirect)
        except StandInError as outage:
            return _own_token(outage.header)

    def _stand_in(self, realm: Realm, login: str | None) -> Response:
        """Return a token for a client that cannot log in. For a private repository, it names the client."""
        return _own_token(self._logins.stand_in(realm.private, login, realm.url) if realm.private else None)

    async def _fetch_token(self, realm: Realm, request: TokenRequest, redirect: Response | None) -> Response:
        registry = realm.registry
        login = request.login
        wanted = hashlib.sha256(ascii((realm.url, request.scopes)).encode()).hexdigest()
        if not (status := self._rejections.refusal(request)):
            try:
                status, token = await self._ask(realm, request, can_redirect=redirect is not None)
            except (SourceError, TimeoutError) as error:
                self._unusable[realm.url] = True
                return redirect or token_error(503, f"{request.server}: {error}")
            # A firewall may forbid only the agent. Without a login, so may any refusal for a public repository.
            may_differ = status == 403 or not (token or login or realm.private)
            if redirect and may_differ and not self.keeps(registry):
                return redirect
            self._rejections.record(request, status)
            if token:
                if login:
                    self._next_secret.accepted(wanted)
                return JSONResponse(token)
        if status in {401, 403, 429} and self.keeps(registry) and not request.falls_back(status):
            works = partial(self._works_anonymously, registry, request.anonymous(), status)
            key = self._rejections.key(request)
            if not (login and status != 429 and await self._next_secret.must_fail(wanted, key, works)):
                return self._stand_in(realm, login)
        return _answered(request, status)

    async def _ask(self, realm: Realm, request: TokenRequest, *, can_redirect: bool) -> tuple[int, dict[str, object]]:
        """Request a token. A slow server is waited for if its answer can change a grant, or if the rule is `keep`.

        So is an internal one that has answered before, because containerd may not follow a redirect there.
        """
        registry, private = realm.registry, realm.private
        has_answered = self._upstream.condition.failing_s(registry, Server.TOKENS) == 0
        waits = (
            self.keeps(registry)
            or (private and (request.login or self._logins.has_cover(private)))
            or (has_answered and self._upstream.tokens.is_internal(registry, realm.url))
        )
        async with asyncio.timeout(REDIRECT_AFTER_S if can_redirect and not waits else None):
            if private:
                return await self._logins.fetch(private, request, is_download=realm.is_download)
            return await self._upstream.tokens.pass_on(registry, request)

    async def _works_anonymously(self, registry: str, request: TokenRequest, refusal: int) -> bool:
        """Whether an anonymous `request` gets another answer than `refusal`, and the registry answers a probe."""
        name = next((each.split(":")[1] for each in request.scopes if each.startswith("repository:")), "")
        with suppress(SourceError, TimeoutError, InvalidReferenceError):
            probe = Probe(parse_image_name(f"{registry}/{name}")[0])
            async with asyncio.timeout(PROBE_S_MAX):
                status, _ = await self._upstream.tokens.pass_on(registry, request)
                if status not in {200, 401, 403} - {refusal}:
                    return False
                # A cache that the operator has configured is not bypassed for a probe.
                has_cache = self._upstream.has_mirrors(registry)
                return has_cache or await self._upstream.prober.probe(probe.repository, probe.tag) is None
        return False


def _own_token(login: str | None) -> Response:
    token = OWN_TOKEN + (login if login and is_basic(login) else NO_LOGIN).partition(" ")[2]
    return JSONResponse({"token": token, "access_token": token})


def _answered(request: TokenRequest, status: int) -> Response:
    return token_error(status if 400 <= status < 600 else 502, f"the token server {request.server} answered {status}")


def token_error(status: int, message: str) -> Response:
    """Return the failure of a token request. Its status line has `message`, so a pod's events show that."""
    code = Code.DENIED if status < 500 else Code.UNAVAILABLE
    return ErrorResponse(code, message.encode(errors="replace").decode(), status=status)
