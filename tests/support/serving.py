"""Runs real HTTP servers in the test's process: the agent's own server, and one that sends scripted responses."""

import asyncio
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from multidict import CIMultiDict
from starlette.types import ASGIApp, Receive, Scope, Send

from mirror.core.budget import Budget
from mirror.core.http_server.listener import HttpServer
from mirror.core.http_server.request_limits import RefusalObserver
from mirror.core.http_server.tls_transport import ONLY_PLAIN, Schemes
from tests.support.ports import free_port

HOST = "127.0.0.1"


def pouring(ended: asyncio.Event) -> ASGIApp:
    """Return an app that sends 100 MB in chunks, more than all buffers on the way can hold, and then sets `ended`."""

    async def pour(_scope: Scope, _receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"100000000")]})
        for _ in range(100):
            await send({"type": "http.response.body", "body": bytes(1_000_000), "more_body": True})
        ended.set()

    return pour


@asynccontextmanager
async def serving(
    app: ASGIApp,
    *,
    grace_s: float = 1,
    observer: RefusalObserver | None = None,
    tls: ssl.SSLContext | None = None,
    schemes: Schemes = ONLY_PLAIN,
    budget: Budget | None = None,
) -> AsyncGenerator[str]:
    """Serve an app as an agent does, and yield its URL. With `tls`, the port serves nothing else."""
    schemes = Schemes.only_tls(tls) if tls else schemes
    server = HttpServer(app, HOST, free_port(), grace_s, observer=observer, schemes=schemes, budget=budget or Budget())
    server.bind()
    task = asyncio.create_task(server.serve())
    try:
        yield f"http://{HOST}:{server.port}"
    finally:
        server.stop()
        await task


@dataclass
class Heard:
    """A request that a `scripted` server received."""

    line: str
    headers: CIMultiDict[str] = field(default_factory=CIMultiDict)

    @property
    def method(self) -> str:
        return self.line.split(" ")[0]

    @property
    def path(self) -> str:
        return self.line.split(" ")[1]


Script = Callable[[Heard, asyncio.StreamWriter], Awaitable[None]]


@dataclass
class Scripted:
    """A running `scripted` server: its URL and the requests that it received. Each connection carries one request."""

    url: str
    heard: list[Heard]


@asynccontextmanager
async def scripted(script: Script, host: str = HOST, *, tls: ssl.SSLContext | None = None) -> AsyncGenerator[Scripted]:
    """Run a server whose `script` writes raw responses, including ones that no real registry can be made to send."""
    heard: list[Heard] = []
    tasks: set[asyncio.Task[None]] = set()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        tasks.add(task)
        try:
            head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
            lines = (line.partition(": ") for line in head[1:] if line)
            request = Heard(head[0], CIMultiDict((name, value) for name, _, value in lines))
            heard.append(request)
            await script(request, writer)
        except ConnectionError, asyncio.IncompleteReadError:
            pass
        finally:
            writer.close()
            with suppress(ConnectionError):
                await writer.wait_closed()

    port = free_port()
    server = await asyncio.start_server(answer, host, port, ssl=tls)
    try:
        yield Scripted(f"http://{host}:{port}", heard)
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def answering(status: str, headers: Sequence[str] = (), body: bytes = b"") -> Script:
    """Return a script that always sends this response."""

    async def script(_: Heard, writer: asyncio.StreamWriter) -> None:
        head = "\r\n".join([f"HTTP/1.1 {status}", *headers, "Connection: close", "", ""])
        writer.write(head.encode("latin-1") + body)
        await writer.drain()

    return script
