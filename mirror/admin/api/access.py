"""ASGI middleware that keeps the local API on the client port for the operator.

The API names the cluster's private images and has the kill switch. Without the mirror, both need the runtime's socket.
The *operator* is root, the agent's own user, or a client that proves the cluster secret. The runtime opens the
connection of `kubectl port-forward`, so that is root's too. The push token allows reading, and what `/-/prefetch`
itself allows it, because the commands for pushed images need both.

The live page's static files stay open, so that the page can show the refusal.
"""

import os
import time
from typing import TYPE_CHECKING, Final

from starlette.requests import Request

from mirror.admin.api import AGENT_KEY
from mirror.admin.api.caller import read_user
from mirror.admin.api.command_auth import HEADER, TOKEN_HEADER, CommandProof
from mirror.admin.api.routes import as_json

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

    from gossip import ClusterSecret
    from mirror.core.http_server.request_limits import RefusalObserver

PATHS: Final = ("/-/api", "/-/mirroring", "/-/invalidate", "/-/prefetch")
"""The beginnings of the paths that only the operator may request."""

_FOR_COMMANDS: Final = (
    "the agent answers only root and its own user. Run this with sudo, or name a copy of the cluster secret in "
    "SKVALLER_SECRET_FILE. For pushed images, SKVALLER_PUSH_TOKEN is enough"
)
_FOR_BROWSERS: Final = (
    "The agent shows this page only to root and its own user. Forward the port with `kubectl port-forward` or with "
    "`ssh -L` as root. Or set page_token_file, and open the page on page_port with that token."
)


class OperatorMiddleware:
    """Answers 403 to other users' requests for `PATHS`.

    `name` is the agent's name, which a proof must include. `has_push` is whether the push token is valid here.
    """

    def __init__(
        self, app: ASGIApp, *, observer: RefusalObserver, name: str, secret: ClusterSecret | None, has_push: bool
    ) -> None:
        self._app = app
        self._observer = observer
        self._name = name
        self._secret = secret
        self._has_push = has_push

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on, or say how to get in."""
        if not scope["path"].startswith(PATHS) or await self._admits(Request(scope)):
            await self._app(scope, receive, send)
            return
        self._observer.refused("user")
        is_browser = "sec-fetch-mode" in Request(scope).headers
        refusal = {"error": _FOR_BROWSERS if is_browser else _FOR_COMMANDS, AGENT_KEY: self._name}
        await as_json(refusal, 403)(scope, receive, send)

    async def _admits(self, request: Request) -> bool:
        if await read_user(request) in {0, os.geteuid()}:
            return True
        if self._secret is None:
            return False
        return proves_secret(request, self._secret, self._name) or self._has_push_token(request, self._secret)

    def _has_push_token(self, request: Request, secret: ClusterSecret) -> bool:
        if not self._has_push or (request.method != "GET" and request.url.path != "/-/prefetch"):
            return False
        from mirror.push.token import PushTokens  # noqa: PLC0415 (only an agent with push loads that package)

        return PushTokens(secret).accepts(request.headers.get(TOKEN_HEADER, ""))


def proves_secret(request: Request, secret: ClusterSecret, agent: str) -> bool:
    """Whether a request to the agent whose name is `agent` is signed with the cluster secret."""
    path = f"{request.url.path}?{request.url.query}"
    return CommandProof(secret).check(request.headers.get(HEADER, ""), agent, request.method, path, time.time())
