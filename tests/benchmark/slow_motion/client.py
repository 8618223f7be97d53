"""A minimal HTTP client on a node's link. Without TLS, it can skip a body without copying it."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from tests.benchmark.slow_motion.network import Link

RESPONSE_S_MAX = 30.0
"""How long containerd waits for the head of a response."""
READ_BYTES = 256 * 1024
_UNUSED = bytearray(1024 * 1024)
_CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_CONTEXT.check_hostname = False
_CONTEXT.verify_mode = ssl.CERT_NONE


class Response:
    """A response whose body has not been read yet. Its methods raise `OSError` if the body breaks off."""

    def __init__(self, connection: socket.socket) -> None:
        self.status = 0
        self.headers: dict[str, str] = {}
        self.head = ""
        """The head in its own case, whereas `headers` are in lower case."""
        self._connection = connection
        self._buffered = b""
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = None

    async def start_tls(self) -> None:
        self._tls = _CONTEXT.wrap_bio(self._incoming, self._outgoing)
        while True:
            with suppress(ssl.SSLWantReadError):
                return self._tls.do_handshake()
            self._connection.sendall(self._outgoing.read())
            self._incoming.write(await self._receive(READ_BYTES))

    def send(self, data: bytes) -> None:
        if self._tls:
            self._tls.write(data)
            data = self._outgoing.read()
        self._connection.sendall(data)

    async def read_head(self) -> None:
        while b"\r\n\r\n" not in self._buffered:
            await self._buffer()
        head, _, self._buffered = self._buffered.partition(b"\r\n\r\n")
        self.head = head.decode()
        status_line, *lines = self.head.lower().split("\r\n")
        self.status, self.headers = int(status_line.split()[1]), dict(line.split(": ", 1) for line in lines)

    async def read(self, size: int) -> bytes:
        """Return the next `size` bytes."""
        while len(self._buffered) < size:
            await self._buffer()
        data, self._buffered = self._buffered[:size], self._buffered[size:]
        return data

    async def skip(self) -> int:
        """Discard some bytes, and return their number."""
        if self._tls and not self._buffered:
            await self._buffer()
        elif not self._buffered:
            try:
                if size := self._connection.recv_into(_UNUSED, 0, socket.MSG_TRUNC):
                    return size
                raise ConnectionError("the body broke off")
            except BlockingIOError:
                await self._buffer()
        return len(await self.read(len(self._buffered)))

    async def _buffer(self) -> None:
        if not self._tls:
            self._buffered += await self._receive(16384)
            return
        self._incoming.write(await self._receive(READ_BYTES))
        parts = [self._buffered]
        with suppress(ssl.SSLWantReadError):
            while part := self._tls.read(16384):
                parts.append(part)
        self._buffered = b"".join(parts)

    async def _receive(self, size: int) -> bytes:
        if not (data := await asyncio.get_running_loop().sock_recv(self._connection, size)):
            raise ConnectionError("the response broke off")
        return data


@asynccontextmanager
async def request(
    link: Link, server: tuple[str, int], line: str, *headers: str, tls: bool = False
) -> AsyncIterator[Response]:
    """Send a request such as `GET /v2/` over a new connection. Raises `OSError`."""
    with link.socket() as connection:
        response, host = Response(connection), f"Host: {server[0]}:{server[1]}"
        async with asyncio.timeout(RESPONSE_S_MAX):
            await asyncio.get_running_loop().sock_connect(connection, server)
            if tls:
                await response.start_tls()
            response.send("\r\n".join([f"{line} HTTP/1.1", host, *headers, "", ""]).encode())
            await response.read_head()
        yield response
