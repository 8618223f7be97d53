"""Remembers which token requests a server rejects, so that the agent need not send them again.

containerd sends a password in a POST, and repeats a rejected POST as a GET. Many servers reject every POST, and many
lock an account after a few failed logins. Only requests with a login are remembered.
"""

import hmac
import secrets
from typing import TYPE_CHECKING, Final

from mirror.core.expiring_cache import expiring_cache

if TYPE_CHECKING:
    from collections.abc import Hashable

    from cachetools import TTLCache

    from mirror.upstream.token_request import TokenRequest

REFUSED_S: Final = 5.0
"""How long a refused login is not sent again. It is less than the kubelet's shortest backoff."""
LOGIN_POST_S: Final = 360.0
"""How long a login whose POST was rejected is sent only as a GET. It is more than the kubelet's longest backoff."""
SERVER_POST_S: Final = 3600.0
"""How long a server gets passwords only as a GET, after it has accepted one that it had rejected in a POST."""


class TokenRejections:
    """The statuses with which token servers have recently rejected logins."""

    def __init__(self) -> None:
        self._secret = secrets.token_bytes(32)
        self._refused: TTLCache[Hashable, int] = expiring_cache(REFUSED_S)  # by method and `key`
        self._login_posts: TTLCache[Hashable, int] = expiring_cache(LOGIN_POST_S)  # by `key`
        self._server_posts: TTLCache[Hashable, int] = expiring_cache(SERVER_POST_S)  # by realm

    def key(self, request: TokenRequest) -> str:
        """Identify a request's server, scopes and login, without showing that login."""
        text = ascii((request.realm, request.scopes, request.login))
        return hmac.digest(self._secret, text.encode(), "sha256").hex()

    def refusal(self, request: TokenRequest) -> int | None:
        """Return the status with which the same request has just been refused."""
        return self._refused.get((request.method, self.key(request)))

    def fallback(self, request: TokenRequest) -> int | None:
        """Return a status that the server would give this POST, and after which the client sends a GET."""
        status = self._login_posts.get(self.key(request)) or self._server_posts.get(request.realm)
        # An identity token works only in a POST.
        return status if status and request.falls_back(status) and not request.has_identity_token else None

    def record(self, request: TokenRequest, status: int) -> None:
        """Record a server's answer."""
        if not request.login:
            return
        key = self.key(request)
        if request.falls_back(status):
            self._login_posts[key] = status
        elif status in {401, 403}:
            self._refused[request.method, key] = status
        elif request.method == "GET" and status == 200 and (rejection := self._login_posts.pop(key, None)):
            self._server_posts[request.realm] = rejection
        elif request.method == "GET" and status in {400, 404, 405}:  # the server may accept only a POST
            self._login_posts.pop(key, None)
            self._server_posts.pop(request.realm, None)
