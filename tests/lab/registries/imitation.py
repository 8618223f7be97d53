"""The base class of the registry imitations: it stores images, and runs an API server and a blob storage server.

An imitation reproduces the ways in which one product differs from the specification or from other products. The real
product may behave differently, and changes over time. Each product's module lists its quirks and where they were
reported.
"""

import base64
import secrets
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from aiohttp import web

from mirror.core.oci import ByteRange, Digest, manifest_media_type

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

USER, PASSWORD = "alice", "correct horse"
"""The credentials that the private imitations accept."""

OCTETS = "application/octet-stream"
TOKEN_PATHS = ("/token", "/token/", "/auth")


@dataclass(frozen=True, slots=True)
class Exchange:
    """One request and its response. `body_bytes` is the size of the response body."""

    method: str
    path: str
    status: int
    body_bytes: int


class Imitation:
    """An imitated registry at `url`, with its blob storage at `storage_url`. Use it with `async with`.

    A subclass overrides the methods in which its product differs. Signed URLs are compared byte for byte, without
    decoding.
    """

    name: ClassVar[str]
    """The registry's name in image references."""
    private: ClassVar[bool] = False
    """Whether only `USER` may pull."""

    def __init__(self, host: str, port: int, storage_port: int | None = None) -> None:
        storage_port = storage_port or port + 1
        self.url, self.storage_url = f"http://{host}:{port}", f"http://{host}:{storage_port}"
        self.exchanges: list[Exchange] = []
        self._place = host, port, storage_port
        self._objects: dict[Digest, bytes] = {}
        self._tags: dict[tuple[str, str], Digest] = {}
        self._tokens: set[str] = set()
        self._links: dict[str, Digest] = {}
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Imitation:
        host, port, storage_port = self._place
        for answer, place in ((self._answer, port), (self._answer_storage, storage_port)):
            app = web.Application()
            app.router.add_route("*", "/{path:.*}", answer)
            # Long tokens make long request lines and headers, so accept as much as real servers do.
            runner = web.AppRunner(app, access_log=None, shutdown_timeout=1, max_line_size=65536, max_field_size=65536)
            await runner.setup()
            self._stack.push_async_callback(runner.cleanup)
            await web.TCPSite(runner, host, place).start()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.stop()

    async def stop(self) -> None:
        """From now on connections are refused."""
        await self._stack.aclose()

    def add(self, layout: Path, repository: str, tag: str, root: Digest) -> None:
        """Add all objects of an OCI image layout, and point the tag at the manifest `root`."""
        for file in layout.glob("blobs/*/*"):
            self._objects[Digest(file.parent.name, file.name)] = file.read_bytes()
        self._tags[repository, tag] = root

    def bytes_sent(self, digests: Sequence[Digest] = ()) -> int:
        """Return the bytes that the API and the storage sent for these objects, or by default in total."""
        names = {str(digest) for digest in digests}
        return sum(each.body_bytes for each in self.exchanges if not names or each.path.rpartition("/")[2] in names)

    # Methods for subclasses to override.

    def challenges(self, repository: str) -> Sequence[str]:
        """Return the `WWW-Authenticate` headers for an unauthenticated client. With none, no authentication is
        needed.
        """
        return []

    def headers(self) -> Mapping[str, str]:
        """Return headers to add to every API response."""
        return {}

    async def manifest(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Respond to a request for an existing manifest."""
        media_type = manifest_media_type(data) or OCTETS
        return whole(request, data, {"Content-Type": media_type, "Docker-Content-Digest": str(digest)})

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Respond to a request for an existing blob."""
        return part(request, data, {"Docker-Content-Digest": str(digest)})

    async def stored(self, request: web.Request, data: bytes) -> web.Response:
        """Respond to a request for a signed storage URL."""
        return part(request, data)

    def unknown(self, request: web.Request) -> web.Response:
        """Respond to a request for an object that does not exist."""
        return refusal(404, "MANIFEST_UNKNOWN")

    # Helpers for subclasses.

    def bearer(self, repository: str, path: str = "/token", service: str = "") -> str:
        """Return a standard Bearer challenge."""
        return f'Bearer realm="{self.url}{path}",service="{service or self.name}",scope="repository:{repository}:pull"'

    def redirect(self, digest: Digest, link: str, status: int = 307) -> web.Response:
        """Redirect to `link`, a path and query in the storage. Like a signed URL, it works only if it is not
        altered.
        """
        self._links[link] = digest
        place = self.storage_url + link
        return web.Response(status=status, headers={"Location": place})

    def admits(self, authorization: str) -> bool:
        """Return whether the header has a token that this registry issued, or the right password."""
        scheme, _, value = authorization.partition(" ")
        password = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
        return value in self._tokens if scheme.lower() == "bearer" else value == password

    def authorized(self, request: web.Request, repository: str) -> bool:
        """Return whether a request may read from the repository."""
        if not self.challenges(repository):
            return True
        return self.admits(request.headers.get("Authorization", ""))

    async def _answer(self, request: web.Request) -> web.Response:
        response = await self._respond(request)
        response.headers.update(self.headers())
        self._record(request, response)
        return response

    async def _respond(self, request: web.Request) -> web.Response:
        path = request.path
        if not path.startswith("/v2/") or path.endswith(TOKEN_PATHS):
            return await self._other(request)
        before, _, reference = path.removeprefix("/v2/").rpartition("/")
        repository, _, kind = before.rpartition("/")
        if not self.authorized(request, repository):
            return self.challenge(repository)
        if not reference:
            return web.json_response({})
        digest = self._tags.get((repository, reference)) or (Digest.parse(reference) if ":" in reference else None)
        if digest is None or digest not in self._objects:
            return self.unknown(request)
        answer = self.manifest if kind == "manifests" else self.blob
        return await answer(request, self._objects[digest], digest)

    def challenge(self, repository: str) -> web.Response:
        """Return the 401 response for an unauthenticated client."""
        response = refusal(401, "UNAUTHORIZED")
        for header in self.challenges(repository):
            response.headers.add("WWW-Authenticate", header)
        return response

    async def _other(self, request: web.Request) -> web.Response:
        """Serve token requests, and redirects that point at the registry itself."""
        if (digest := self._links.get(request.raw_path)) is not None:
            return await self.stored(request, self._objects[digest])
        if request.path.endswith(TOKEN_PATHS):
            return await self._token(request)
        return web.Response(status=404)

    async def _token(self, request: web.Request) -> web.Response:
        form = await request.post()
        scheme, _, value = request.headers.get("Authorization", "").partition(" ")
        credentials = (form.get("username"), form.get("password"))
        if self.private and credentials != (USER, PASSWORD) and not (scheme and self.admits(f"Basic {value}")):
            return refusal(401, "UNAUTHORIZED")
        token = secrets.token_urlsafe(16)
        self._tokens.add(token)
        return web.json_response({"token": token, "access_token": token, "expires_in": 300})

    async def _answer_storage(self, request: web.Request) -> web.Response:
        digest = self._links.get(request.raw_path)
        if digest is None:
            response = web.Response(status=403, text="<Error><Code>SignatureDoesNotMatch</Code></Error>")
        else:
            response = await self.stored(request, self._objects[digest])
        self._record(request, response)
        return response

    def _record(self, request: web.Request, response: web.Response) -> None:
        digest = self._links.get(request.raw_path)
        sent = 0 if request.method == "HEAD" or not isinstance(response.body, bytes) else len(response.body)
        self.exchanges.append(Exchange(request.method, f"/{digest}" if digest else request.path, response.status, sent))


def whole(request: web.Request, data: bytes, headers: Mapping[str, str]) -> web.Response:
    """Respond with the whole object, ignoring any `Range` header."""
    return web.Response(body=data, headers=headers)


def part(request: web.Request, data: bytes, headers: Mapping[str, str] | None = None) -> web.Response:
    """Respond with the requested range of an object, or with all of it if there is no range."""
    headers = {"Content-Type": OCTETS, **(headers or {})}
    wanted = ByteRange.parse(request.headers.get("Range"))
    if wanted is None:
        return web.Response(body=data, headers=headers)
    positions = wanted.resolve(len(data))
    if not positions:
        return web.Response(status=416, headers={"Content-Range": f"bytes */{len(data)}"})
    headers["Content-Range"] = f"bytes {positions.start}-{positions.stop - 1}/{len(data)}"
    return web.Response(status=206, body=data[positions.start : positions.stop], headers=headers)


def refusal(status: int, code: str) -> web.Response:
    """Return an error response in the format of the OCI specification."""
    return web.json_response({"errors": [{"code": code, "message": code.lower()}]}, status=status)
