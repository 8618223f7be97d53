"""A registry with one blob, a token server and a blob store that limits each connection. Tests make them misbehave."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from mirror.core.oci import ByteRange
from tests.support.serving import HOST

STEP_BYTES = 64 * 1024


@dataclass
class Reply:
    """A response before it is sent. `part` is the range that was requested, and `cut_at` ends the body early.

    `rate` replaces the registry's rate for this reply.
    """

    status: int
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes | memoryview = b""
    part: ByteRange | None = None
    cut_at: int | None = None
    rate: float | None = None


@dataclass
class RangedRegistry:
    """`rate` limits each connection, or with `one_link` all together. `change` may edit each reply with the blob."""

    blob: bytes
    rate: float
    one_link: bool = False
    redirects: bool = True
    own_path: str = ""
    token: str | None = None
    is_public: bool = True
    signature: int = 0
    query: str = ""
    change: Callable[[Reply], Awaitable[None]] | None = None
    url: str = ""
    store_url: str = ""
    api_requests: int = 0
    parts: list[ByteRange | None] = field(default_factory=list)
    store_headers: set[str] = field(default_factory=set)
    connections: int = 0
    sending: int = 0
    most_sending: int = 0
    sent: int = 0

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[RangedRegistry]:
        self._tasks, self._due = set(), {}
        servers = [await asyncio.start_server(self._serve, HOST, 0) for _ in range(2)]
        self.url, self.store_url = (f"http://{HOST}:{each.sockets[0].getsockname()[1]}" for each in servers)
        try:
            yield self
        finally:
            for server in servers:
                server.close()
            await asyncio.sleep(0.01)  # connections that were just accepted get their tasks
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.add(asyncio.current_task())
        self.connections += 1
        with suppress(ConnectionError, asyncio.IncompleteReadError, asyncio.CancelledError):
            while True:
                line, *fields = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
                reply = await self._reply(line.split()[1], dict(each.split(": ", 1) for each in fields))
                await self._send(reply, writer)
                if reply.cut_at is not None:
                    break
        writer.transport.abort()

    async def _reply(self, path: str, headers: dict[str, str]) -> Reply:
        if path.startswith("/token"):
            return Reply(200, body=b'{"token": "%b"}' % (self.token if self.is_public else "anonymous").encode())
        download = f"{self.own_path or '/blob'}?signature={self.signature}{self.query}"
        if path.startswith("/v2/"):
            self.api_requests += 1
            if self.token and headers.get("Authorization") != f"Bearer {self.token}":
                return Reply(401, {"WWW-Authenticate": f'Bearer realm="{self.url}/token"'})
            if self.redirects:
                return Reply(307, {"Location": download if self.own_path else self.store_url + download})
        else:
            self.store_headers.update(headers)
            if path != download:
                return Reply(403)
        reply = Reply(200, {"Accept-Ranges": "bytes"}, memoryview(self.blob), ByteRange.parse(headers.get("Range")))
        self.parts.append(reply.part)
        if reply.part:
            positions = reply.part.resolve(len(self.blob))
            reply.status, reply.body = 206, reply.body[positions.start : positions.stop]
            reply.headers["Content-Range"] = f"bytes {positions.start}-{positions.stop - 1}/{len(self.blob)}"
        if self.change:
            await self.change(reply)
        return reply

    async def _send(self, reply: Reply, writer: asyncio.StreamWriter) -> None:
        fields = [f"{name}: {value}" for name, value in {"Content-Length": len(reply.body), **reply.headers}.items()]
        writer.write("\r\n".join([f"HTTP/1.1 {reply.status} X", *fields, "", ""]).encode())
        body, link = reply.body[: reply.cut_at], None if self.one_link else writer
        clock = asyncio.get_running_loop().time
        step_bytes = int(reply.rate / 10) if reply.rate else STEP_BYTES
        self.sending += 1
        self.most_sending = max(self.most_sending, self.sending)
        try:
            for start in range(0, len(body), step_bytes):
                step = body[start : start + step_bytes]
                self._due[link] = max(self._due.get(link, 0), clock()) + len(step) / (reply.rate or self.rate)
                await asyncio.sleep(self._due[link] - clock())
                await writer.drain()
                writer.write(step)
                self.sent += len(step)
        finally:
            self.sending -= 1
