"""A registry as providers run it: TLS, a separate token server, and redirects to a blob store.

    front     challenges clients, rejects expired tokens, and redirects blob downloads to signed URLs
    tokens    issues tokens: to anonymous clients too, but for private repositories only with `LOGIN`
    backend   a real docker-registry, which the front calls for requests with a token
    blobs     serves the backend's files, and limits the rate of each connection

Each part has `requests`, `bytes_sent()` and `async with part.failing(failure, agent_only=False)`.
"""

import asyncio
import base64
import json
import re
import secrets
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import trustme
from aiohttp import web

from mirror.core.oci import ByteRange
from tests.lab.failing_server import AGENT_PORT_OFFSET, FailingServer, Served, fail
from tests.lab.images import Image, build_attested
from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.registry import Login, Registry

LOGIN = ("alice", "correct horse")
AGENT_GROUP = 29990
"""The servers treat connections from processes in this group as coming from agents."""
AS_AGENT = ("setpriv", f"--regid={AGENT_GROUP}", "--groups=0", "--")

CHUNK_BYTES_MAX = 2**19
BURST_S = 0.05
"""A connection that has fallen behind its rate may catch up by at most this much time."""


class HostedRegistry:
    """A hosted registry that image references call `name`. A test may change the public attributes at any time."""

    def __init__(self, lab: Lab, registry: Registry, session: aiohttp.ClientSession) -> None:
        self.name = registry.name
        self.connection_bytes_per_s: float = 70_000_000
        self.blob_latency_s = 0.0
        self.token_lifetime_s = 300
        self.signed_url_lifetime_s: float = 600
        self.ca_file = lab.directory / f"{self.name}.pem"
        authority, port = trustme.CA(), 2 * int(registry.address.rpartition(":")[2])
        authority.cert_pem.write_to_path(self.ca_file)
        self.front = FailingServer(lab.gateway, port, authority, self._serve_api)
        self.tokens = FailingServer(lab.gateway, port + 1, authority, self._serve_token)
        self.blobs = FailingServer(lab.gateway, port + 2, authority, self._serve_blob)
        self.backend = Backend(registry.url, session)
        self.url = self.front.url
        self.storage = registry.storage
        self.push, self.hide, self.be_away = registry.push, registry.hide, registry.be_away
        self._registry = registry
        self._layout = lab.directory / f"images-{self.name}"
        self._signatures: dict[str, tuple[Path, float]] = {}
        self._builds = 0

    @classmethod
    @asynccontextmanager
    async def open(cls, lab: Lab, name: str = "registry.test"):
        async with aiohttp.ClientSession() as session, AsyncExitStack() as stack:
            self = cls(lab, await lab.add_registry(name, Login(*LOGIN, public=True)), session)
            for server in (self.front, self.tokens, self.blobs):
                stack.push_async_callback(server.stop)
                await server.start()
            yield self

    async def connect(self, node: Node) -> None:
        """Configure a node for this registry. Programs that start there from now on trust its CA as a public one."""
        node.add_registry(self.name, self.url)
        trusted = node.directory / "trusted.pem"
        with trusted.open("ab") as file:
            file.write(self.ca_file.read_bytes())
        node.environment |= {"SSL_CERT_FILE": str(trusted), "CURL_CA_BUNDLE": str(trusted)}
        for server in (self.front, self.tokens, self.blobs):
            match = f"-p tcp -d {server.host} --dport {server.port} -m owner --gid-owner {AGENT_GROUP}"
            target = f"-j DNAT --to-destination {server.host}:{server.port + AGENT_PORT_OFFSET}"
            await node.run(*f"iptables --wait -t nat -A OUTPUT {match} {target}".split())

    async def publish(self, repository_and_tag: str, layer_bytes=(1_000_000,)) -> Image:
        """Push a new build: an index with two platforms and their attestations. Each call has new layers."""
        self._builds += 1
        name, tag = f"{self.name}/{repository_and_tag}", f"build-{self._builds}"
        root = await asyncio.to_thread(build_attested, self._layout, tag, f"{name} {tag}", layer_bytes)
        await self.push(self._layout, tag, repository_and_tag)
        return Image(name, root, self._layout)

    def copies(self, image: Image) -> float:
        """How many times the blob store has sent the image's layers."""
        return sum(self.blobs.bytes_sent(layer) for layer in image.layers()) / image.size()

    def forget(self) -> None:
        """Clear the recorded requests of all parts."""
        for part in (self.front, self.tokens, self.backend, self.blobs):
            part.requests.clear()

    async def _serve_token(self, request: web.BaseRequest, _: Served) -> web.Response:
        self._registry.issuer.lifetime_s = self.token_lifetime_s
        return await self._registry.issuer.answer(request)

    async def _serve_api(self, request: web.BaseRequest, served: Served) -> web.Response:
        token = request.headers.get("Authorization", "")
        if _expires_at(token) < time.time():  # docker-registry would accept it for another minute
            return self._challenge(request, "invalid_token" if token else "")
        is_download = request.method == "GET" and "/blobs/" in request.path
        response = await self.backend.call(request, served, "HEAD" if is_download else request.method)
        if response.status == 401:
            return self._challenge(request, "insufficient_scope")
        if not is_download:
            return response
        if response.status != 200:
            return web.Response(status=response.status)
        digest, signature = request.path.rpartition("/")[2], secrets.token_hex(16)
        self._signatures[signature] = self._registry.blob_file(digest), time.time() + self.signed_url_lifetime_s
        return web.Response(status=307, headers={"Location": f"{self.blobs.url}/{digest}?signature={signature}"})

    def _challenge(self, request: web.BaseRequest, error: str) -> web.Response:
        challenge = f'Bearer realm="{self.tokens.url}/token",service="{self._registry.issuer.service}"'
        if found := re.fullmatch(r"/v2/(.+)/\w+/[^/]+", request.path):
            challenge += f',scope="repository:{found[1]}:pull"'
        headers = {"WWW-Authenticate": challenge + (f',error="{error}"' if error else "")}
        errors = [{"code": "UNAUTHORIZED", "message": "authentication required"}]
        return web.json_response({"errors": errors}, status=401, headers=headers)

    async def _serve_blob(self, request: web.BaseRequest, served: Served) -> web.StreamResponse:
        path, expires_at = self._signatures.get(request.query.get("signature", ""), (None, 0))
        if expires_at < time.time():
            return web.Response(status=403, text="<Error><Code>AccessDenied</Code></Error>")
        if self.blob_latency_s:
            await asyncio.sleep(self.blob_latency_s)
        size, wanted = path.stat().st_size, ByteRange.parse(request.headers.get("Range"))
        part = wanted.resolve(size) if wanted else range(size)
        if wanted and not part:
            return web.Response(status=416, headers={"Content-Range": f"bytes */{size}"})
        response = web.StreamResponse(headers={"Accept-Ranges": "bytes", "Content-Length": str(len(part))})
        if wanted:
            response.set_status(206)
            response.headers["Content-Range"] = f"bytes {part.start}-{part.stop - 1}/{size}"
        with path.open("rb", buffering=0) as file, suppress(ConnectionError):
            await response.prepare(request)
            file.seek(part.start)
            due = time.monotonic()
            while request.method == "GET" and (left := len(part) - served.body_bytes):
                chunk = file.read(int(min(left, CHUNK_BYTES_MAX, self.connection_bytes_per_s * BURST_S)))
                due = max(due, time.monotonic() - BURST_S) + len(chunk) / self.connection_bytes_per_s
                await asyncio.sleep(due - time.monotonic())
                served.body_bytes += len(chunk)
                await response.write(chunk)
        return response


class Backend:
    """The front's calls to docker-registry. While they fail, the front still challenges anonymous requests."""

    def __init__(self, url: str, session: aiohttp.ClientSession) -> None:
        self.requests: list[Served] = []
        self._url, self._session = url, session
        self._failure, self._agent_only = None, False

    bytes_sent = FailingServer.bytes_sent

    @asynccontextmanager
    async def failing(self, failure: str | int, *, agent_only: bool = False):
        self._failure, self._agent_only = failure, agent_only
        try:
            yield
        finally:
            self._failure = None

    async def call(self, request: web.BaseRequest, served: Served, method: str) -> web.Response:
        self.requests.append(served)
        if self._failure and (served.from_agent or not self._agent_only):
            return await fail(request, self._failure)
        headers = [each for each in request.headers.items() if each[0].lower() in {"accept", "authorization"}]
        async with self._session.request(method, self._url + request.raw_path, headers=headers) as answer:
            kept = {name: value for name, value in answer.headers.items() if name != "Transfer-Encoding"}
            return web.Response(status=answer.status, headers=kept, body=await answer.read() or None)


def _expires_at(authorization: str) -> float:
    try:
        return json.loads(base64.urlsafe_b64decode(authorization.split(".")[1] + "=="))["exp"]
    except IndexError, KeyError, ValueError:
        return 0
