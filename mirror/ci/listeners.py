"""The apps behind a job agent's two ports, and the middleware that limits and authenticates their requests.

Jobs pull public images from the *mirror port*. They push images to the *push port*, and pull those from it too.
"""

from collections import Counter
from typing import TYPE_CHECKING, Final, NoReturn
from urllib.parse import parse_qs

from starlette.datastructures import Headers
from starlette.middleware import Middleware
from starlette.responses import JSONResponse

from mirror.ci.fair_semaphore import CLIENT, FairSemaphore
from mirror.ci.indexes import WholeIndexes
from mirror.core.errors import NotFoundError
from mirror.core.http_server.request_limits import LARGE_BODY
from mirror.core.oci import is_registry
from mirror.pull.complete_images import AllOrNothing
from mirror.pull.docker_referrers import DockerReferrersMiddleware
from mirror.pull.oci_api.endpoints import create_registry
from mirror.pull.oci_api.request import read_path
from mirror.push.token import read_token

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from starlette.types import ASGIApp, Receive, Scope, Send

    from mirror.core.content.response_record import Observer
    from mirror.core.content.source import Source
    from mirror.core.http_server.request_limits import RefusalObserver
    from mirror.push.service import PushService
    from mirror.push.token import PushTokens
    from mirror.upstream.source import Upstream

RUNNING_MAX: Final = 192
"""The maximum number of blob downloads and uploads that run at a time on one port. Further ones wait.

The same limit applies separately to all other requests. Each download of an uncached blob takes more than 1 MiB of
memory.
"""
RUNNING_PER_CLIENT_MAX: Final = 128
"""Like `RUNNING_MAX`, but for one client address."""
REQUESTS_MAX: Final = 1920
"""The maximum number of running plus waiting requests on one port. Further ones get 503. It is below a port's
connection limit, `mirror.core.http_server.request_limits.CONNECTIONS_MAX`.
"""
REQUESTS_PER_CLIENT_MAX: Final = 1024
"""Like `REQUESTS_MAX`, but for one client address."""
NEW_PULLS_SHARE: Final = 0.75
"""The share of `REQUESTS_MAX` and `REQUESTS_PER_CLIENT_MAX` at which the mirror port refuses requests by tag, which
start new pulls. The rest is reserved for pulls in progress.
"""
BLOB_WAIT_S_MAX: Final = 1800.0
"""How long a request for a blob may wait for the downloads that are ahead of it."""


def create_mirror_app(
    public: Source,
    platforms: Callable[[], Iterable[str]],
    observer: Observer,
    refusals: RefusalObserver,
    upstream: Upstream,
) -> ASGIApp:
    """Create the app of the mirror port, for jobs on nodes with these `platforms`.

    The app never responds with 401, and serves no tag or referrer lists.
    """
    middleware = [
        Middleware(LimitMiddleware, refusals, NEW_PULLS_SHARE),
        Middleware(DockerHubMiddleware),
        Middleware(DockerReferrersMiddleware, upstream),
    ]
    source = WholeIndexes(AllOrNothing(public, None), platforms)
    return create_registry(source, observer, middleware, blob_wait_s=BLOB_WAIT_S_MAX)


def create_push_app(
    push: PushService, pull: Source, tokens: PushTokens, observer: Observer, refusals: RefusalObserver
) -> ASGIApp:
    """Create the app of the push port. It serves only pushed names, and every request needs the push token."""
    pushed = push.for_clients(pull, _NoMirror(), _NoMirror())
    middleware = [
        Middleware(PushTokenMiddleware, refusals, tokens),
        Middleware(LimitMiddleware, refusals),
        Middleware(push.api.in_front_of),
    ]
    return create_registry(pushed, observer, middleware, lists=pushed)


class LimitMiddleware:
    """Limits the number of running requests, and queues the others.

    It responds with 503 at `REQUESTS_MAX` or `REQUESTS_PER_CLIENT_MAX`. A request by tag gets 503 earlier, at
    `tags_share` of those limits.
    """

    def __init__(self, app: ASGIApp, refusals: RefusalObserver, tags_share: float = 1.0) -> None:
        self._app = app
        self._refusals = refusals
        self._tags_share = tags_share
        self._requests: Counter[str] = Counter()
        # Downloads and uploads of blobs have one queue, and all other requests have another. A blob can take minutes,
        # and clients do not wait that long for a manifest.
        self._transfers = FairSemaphore(RUNNING_MAX, RUNNING_PER_CLIENT_MAX)
        self._others = FairSemaphore(RUNNING_MAX, RUNNING_PER_CLIENT_MAX)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on once it may run, or respond with 503."""
        if scope["path"] == "/v2/":  # the readiness probe: a busy agent must stay in its Service
            await self._app(scope, receive, send)
            return
        address = (scope.get("client") or [""])[0]
        parsed_path = read_path(scope["path"])
        # A reference without a colon is a tag.
        share = self._tags_share if parsed_path and ":" not in parsed_path.reference else 1.0
        if self._requests[address] >= share * REQUESTS_PER_CLIENT_MAX or self._requests.total() >= share * REQUESTS_MAX:
            self._refusals.refused("busy")
            await _error(503, "UNAVAILABLE", "too many requests are waiting; add job agents")(scope, receive, send)
            return
        is_transfer = "/blobs/" in scope["path"] and scope["method"] in {"GET", "PUT", "PATCH"}
        CLIENT.set(address)
        self._requests[address] += 1
        try:
            async with (self._transfers if is_transfer else self._others).take():
                await self._app(scope, receive, send)
        finally:
            self._requests -= Counter([address])  # this also deletes a count of zero


class DockerHubMiddleware:
    """Treats a request that names no registry as a request for Docker Hub.

    Docker sends such requests to the mirror in `--registry-mirror`.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on, with the registry in its path."""
        rest = scope["path"].removeprefix("/v2/")
        is_named = "ns" in parse_qs(scope["query_string"].decode("latin-1")) or is_registry(rest.partition("/")[0])
        # Leave `/v2/` itself alone, and every path outside it.
        if rest not in {"", scope["path"]} and not is_named:
            scope = {**scope, "path": f"/v2/docker.io/{rest}"}
        await self._app(scope, receive, send)


class PushTokenMiddleware:
    """Requires the push token for every request, including pulls."""

    def __init__(self, app: ASGIApp, refusals: RefusalObserver, tokens: PushTokens) -> None:
        self._app = app
        self._refusals = refusals
        self._tokens = tokens

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on, or answer 401."""
        token = read_token(Headers(scope=scope).get("authorization", ""))
        if self._tokens.accepts(token):
            scope[LARGE_BODY] = True  # otherwise the server would time out an upload that waits its turn
            await self._app(scope, receive, send)
            return
        if token:  # every client first asks without one
            self._refusals.refused("token")
        response = _error(401, "UNAUTHORIZED", "log in with any user name, and `skvaller token` as the password")
        response.headers["WWW-Authenticate"] = 'Basic realm="skvaller"'
        await response(scope, receive, send)


class _NoMirror:
    """A source that responds "not found" to everything.

    The push port uses it for registries that do not accept pushes.
    """

    async def resolve(self, request: object) -> NoReturn:
        raise NotFoundError("this port serves only pushed images; begin the image's path with skvaller.internal/")

    open = list = resolve


def _error(status: int, code: str, message: str) -> JSONResponse:
    headers = {"Docker-Distribution-Api-Version": "registry/2.0"}
    return JSONResponse({"errors": [{"code": code, "message": message}]}, status, headers)
