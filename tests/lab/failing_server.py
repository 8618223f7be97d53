"""One HTTPS server of a hosted registry. It counts what it sends, and can fail for all clients or only for agents."""

import asyncio
import ssl
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass

import trustme
from aiohttp import web

FAILURES = ("refused", "hang", "eof", 503, "certificate")
"""The ways in which a server can fail. Any other HTTP status works too.

With `certificate`, the server presents a certificate for another name, from an unknown CA.
"""

AGENT_PORT_OFFSET = 1000
"""The server also listens this far above its port. A node's firewall redirects the agent's connections there."""


@dataclass
class Served:
    """One request. `status` is 0 and `body_bytes` grows while the response is being sent."""

    method: str
    path: str
    range: str
    connection: tuple[str, int]
    from_agent: bool
    status: int = 0
    body_bytes: int = 0


class FailingServer:
    """Serves `handle(request, served)`. A handler that streams its response adds the bytes to `served`."""

    def __init__(self, host: str, port: int, authority: trustme.CA, handle) -> None:
        self.host, self.port, self.url = host, port, f"https://{host}:{port}"
        self.handle = handle
        self.requests: list[Served] = []
        self._authority = authority
        self._certificate = authority.issue_cert(host)
        self._runners: dict[bool, web.ServerRunner] = {}

    def at(self, port: int, handle) -> FailingServer:
        """Another server on this host, with a certificate from the same authority."""
        return FailingServer(self.host, port, self._authority, handle)

    def rename(self, host: str) -> None:
        """Have another host in the URL and, from the next start, in the certificate. The test leads that host here."""
        self.url = f"https://{host}:{self.port}"
        self._certificate = self._authority.issue_cert(host)

    def bytes_sent(self, digest: object = "") -> int:
        """Return the body bytes sent for one object, or by default for all requests."""
        return sum(each.body_bytes for each in self.requests if each.path.endswith(str(digest)))

    async def start(self, failure: str | int | None = None, *, agent_only: bool = False) -> None:
        """Close the open connections and listen again, either healthy or with one of `FAILURES`."""
        for for_agent in (True,) if agent_only else (True, False):
            if runner := self._runners.pop(for_agent, None):
                for site in runner.sites:
                    await site.stop()
                for connection in runner.server.connections:
                    if connection.transport:
                        connection.transport.abort()
                await runner.cleanup()
            if failure != "refused":
                await self._listen(failure, for_agent)

    async def stop(self) -> None:
        await self.start("refused")

    @asynccontextmanager
    async def failing(self, failure: str | int, *, agent_only: bool = False):
        """Fail within this block."""
        await self.start(failure, agent_only=agent_only)
        try:
            yield
        finally:
            await self.start(agent_only=agent_only)

    @contextmanager
    def holding(self):
        """Hold all requests within this block, and answer them afterwards. No connection is closed."""
        handle = self.handle
        has_ended = asyncio.Event()

        async def held(request: web.BaseRequest, served: Served) -> web.StreamResponse:
            await has_ended.wait()
            return await handle(request, served)

        self.handle = held
        try:
            yield
        finally:
            self.handle = handle
            has_ended.set()

    async def _listen(self, failure: str | int | None, for_agent: bool) -> None:
        async def respond(request: web.BaseRequest) -> web.StreamResponse:
            connection = request.get_extra_info("peername")
            served = Served(request.method, request.path, request.headers.get("Range", ""), connection, for_agent)
            self.requests.append(served)
            response = await (fail(request, failure) if failure else self.handle(request, served))
            served.status = response.status
            if isinstance(response, web.Response) and request.method != "HEAD":
                served.body_bytes = len(response.body or b"")
            return response

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        certificate = trustme.CA().issue_cert("ingress.test") if failure == "certificate" else self._certificate
        certificate.configure_cert(context)
        server = web.Server(respond, access_log=None, handler_cancellation=True)
        runner = self._runners[for_agent] = web.ServerRunner(server, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, self.host, self.port + AGENT_PORT_OFFSET * for_agent, ssl_context=context).start()


async def fail(request: web.BaseRequest, failure: str | int) -> web.Response:
    """Fail an accepted request. `refused` and `certificate` become a 502, as a proxy would report them."""
    if failure == "hang":
        await asyncio.Event().wait()
    if failure == "eof" and request.transport:
        request.transport.close()
    return web.Response(status=failure if isinstance(failure, int) else 502)
