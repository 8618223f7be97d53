"""The connection and response of the former registry client, on asyncio's transports. `mirror.core.http_client`
replaced them.

A connection is used again only after the exact end of a response. Every mistake of a server is an `OSError`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from copy import copy
from typing import TYPE_CHECKING, Final, cast

from mirror.core.content.socket_to_file import wake_for
from mirror.core.http_client.messages import ResponseParser, write_request
from mirror.upstream.connecting import HEAD_BYTES_MAX, ConnectError, Dialer, ProxyRefusedError

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from mirror.upstream.address_guard import AddressGuard
    from mirror.upstream.connecting import Route
    from mirror.upstream.urls import Origin, Url

BUFFERED_BYTES_MAX: Final = 512 * 1024
"""While so much of a body waits for its reader, nothing more is taken from the connection."""


class NoAnswerError(ConnectionError):
    """The connection ended before the first byte of an answer. The request may be sent again on another one."""


class Connection(asyncio.Protocol):
    """`free` is called when it can take another request, `lost` when it is closed."""

    def __init__(self, free: Callable[[Connection], None], lost: Callable[[Connection], None]) -> None:
        self._free = free
        self._lost = lost
        self._response: Response | None = None
        self._wakes_for = 1
        self._is_paused = False
        self.is_open = True
        self.transport: asyncio.Transport
        self.tcp: asyncio.Transport
        """The transport below all TLS. Only this one is ever paused: uvloop drops the bytes that it has not yet
        decrypted if the server closes while a TLS transport is paused."""

    async def start_tls(self, context: ssl.SSLContext, host: str) -> None:
        """Perform the TLS handshake. Raises `OSError`, and then the connection is closed."""
        try:
            secured = None
            if not self.transport.is_closing():
                loop = asyncio.get_running_loop()
                secured = await loop.start_tls(self.transport, self, context, server_hostname=host.rstrip("."))
            if secured is None:
                raise ConnectionResetError("the connection was closed before the TLS handshake ended")
        except BaseException:
            self.close()
            raise
        self.transport = secured

    def send(self, request: bytes, silence_s: float, *, has_body: bool = True) -> Response:
        """Send a request; its answer is yet to come, and may be silent for so long. A HEAD's has no body."""
        assert self._response is None, "one request at a time"
        response = self._response = Response(self, silence_s, has_body=has_body)
        if self.is_open and not self.transport.is_closing():
            self.transport.write(request)
        else:
            self._break_off(None)
        return response

    def take_transport(self) -> asyncio.Transport:
        """Leave it to the caller to close the transport: behind the answer that is under way it is a tunnel."""
        self.is_open = False
        return self.transport

    def wake_for(self, size: int) -> None:
        """Take nothing from the connection before so many bytes have come, or its end."""
        if size != self._wakes_for and not self.transport.is_closing():  # else its number may be another's
            self._wakes_for = size
            wake_for(self.transport.get_extra_info("socket"), size)

    def pause(self, *, on: bool) -> None:
        """Take nothing from the connection, or go on."""
        if on != self._is_paused and not self.tcp.is_closing():
            self._is_paused = on
            (self.tcp.pause_reading if on else self.tcp.resume_reading)()

    def is_quiet(self) -> bool:
        """Whether it is still open. Unexpected bytes close it."""
        return self.is_open

    def close(self) -> None:
        """Close it at once; an answer that is under way breaks off."""
        if self.is_open:
            self.is_open = False
            self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Called by the event loop, as are the next two."""
        self.transport = self.tcp = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Read on. What comes unasked ends the connection: it would be taken for the next answer."""
        response = self._response
        if response is None:
            self.close()
            return
        response.feed(data)
        if response.is_over:
            self._response = None
            if response.keeps_connection and self.is_open:
                self.wake_for(1)
                self.pause(on=False)
                self._free(self)
            else:
                self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """That is the end of a body without a length, and too early for any other."""
        self.is_open = False
        self._break_off(exc)
        self._lost(self)

    def _break_off(self, error: Exception | None) -> None:
        response, self._response = self._response, None
        if response is not None:
            response.feed_end(error)


class Response(ResponseParser):
    """A response as it arrives (a `mirror.compat.retired.streamed_body.Incoming`)."""

    def __init__(self, connection: Connection, silence_s: float, *, has_body: bool) -> None:
        super().__init__(HEAD_BYTES_MAX, has_body=has_body)
        self.chunks: deque[bytes] = deque()
        self.buffered = 0
        self.other_origin = ""
        """The server that sent it, if a redirect led away from the one that was asked."""
        self._connection: Connection | None = connection
        self._silence_s = silence_s
        self._has_begun = False
        self._failure: OSError | None = None
        self._waiter: asyncio.Future[None] | None = None

    async def begin(self) -> None:
        """Wait for the head. Raises `OSError`."""
        deadline = asyncio.get_running_loop().time() + self._silence_s
        while not self.status:
            await self._wait(deadline - asyncio.get_running_loop().time())

    def at_hand(self) -> bytes:
        """The next bytes of the body that have been taken from the connection; none if there are none."""
        if not self.chunks:
            return b""
        chunk = self.chunks.popleft()
        self.buffered -= len(chunk)
        if not self.chunks and self._connection is not None:
            self._connection.pause(on=False)
        return chunk

    async def read(self, silence_s: float | None = None) -> bytes:
        """The next bytes of the body; none at its end. Raises `OSError` behind the last byte that came."""
        while not (self.chunks or self.is_complete):
            await self._wait(self._silence_s if silence_s is None else silence_s)
        return self.at_hand()

    def wake_for(self, size: int) -> None:
        """As the connection does, while it is this answer's."""
        if self._connection is not None:
            self._connection.wake_for(size)

    def close(self) -> None:
        """Want nothing more of it. That closes its connection, unless all of it has come."""
        if self._connection is not None:
            self._connection.close()
            self._end(ConnectionAbortedError("the answer was given up"))

    @property
    def is_over(self) -> bool:
        """Whether nothing more will come."""
        return self._connection is None

    def feed(self, data: bytes) -> None:
        """Bytes came on the connection."""
        if self._connection is None:
            return
        self._has_begun = True
        failure = None
        try:
            if chunk := self.parse(data):
                self.chunks.append(chunk)
                self.buffered += len(chunk)
            self.check()
        except OSError as error:
            failure = copy(error)
        if failure is not None or self.is_complete:
            self.keeps_connection &= failure is None and self.is_complete
            self._end(failure)
        elif self.status:
            if self.buffered > BUFFERED_BYTES_MAX:
                self._connection.pause(on=True)
            self._wake()

    def feed_end(self, error: Exception | None) -> None:
        """The connection has ended, by this error if there was one."""
        if self._connection is None:
            return
        if error is None:
            self.parse(b"")
        if not self._has_begun and (error is None or isinstance(error, ConnectionError)):
            error = NoAnswerError("the connection was closed without an answer")
        self._end(error if isinstance(error, OSError) else ConnectionError("the connection ended within the answer"))

    def _end(self, failure: OSError | None) -> None:
        self._connection, self._failure = None, failure
        self.release()
        self._wake()

    async def _wait(self, seconds: float) -> None:
        if self._failure is not None:
            raise copy(self._failure)  # with its traceback it would keep the whole request in a reference cycle
        loop = asyncio.get_running_loop()
        waiter = self._waiter = loop.create_future()
        timer = loop.call_later(seconds, _time_out, waiter)
        try:
            await waiter
        finally:
            timer.cancel()
            self._waiter = None

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


def _time_out(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_exception(TimeoutError())


class Connector:
    """Connects where the guard allows it, within `seconds` for all steps together."""

    def __init__(self, guard: AddressGuard, seconds: float) -> None:
        self._dialer = Dialer(guard, seconds)
        self._seconds = seconds

    async def connect(self, route: Route, new: Callable[[], Connection]) -> Connection:
        """A connection that `new` makes. Raises `OSError`."""
        async with asyncio.timeout(self._seconds):
            if route.proxy is None:
                return await self._open(route.server, route.tls, new)
            if route.is_forwarded:
                return await self._open(route.proxy.origin, route.tls, new)
            return await self._tunnel(route, route.proxy, new)

    async def aclose(self) -> None:
        """Wait for the threads that read certificates."""
        await self._dialer.aclose()

    async def _open(self, origin: Origin, tls: ssl.SSLContext | bool, new: Callable[[], Connection]) -> Connection:
        context = await self._dialer.context(tls) if origin.scheme == "https" else None
        try:
            plain = await self._dialer.open_socket(origin)
            try:
                _, connection = await asyncio.get_running_loop().create_connection(new, sock=plain)
            except BaseException:
                plain.close()
                raise
            if context is not None:
                await connection.start_tls(context, origin.host)
        except OSError as error:
            raise ConnectError(origin, error) from error
        return connection

    async def _tunnel(self, route: Route, proxy: Url, new: Callable[[], Connection]) -> Connection:
        server, context = route.server, await self._dialer.context(route.tls)
        to_proxy = await self._open(proxy.origin, route.tls, lambda: Connection(lambda _: None, lambda _: None))
        headers = [("Host", server.address), *([("Proxy-Authorization", proxy.login)] if proxy.login else [])]
        answer = to_proxy.send(write_request("CONNECT", server.address, headers), self._seconds, has_body=False)
        transport, connection = to_proxy.take_transport(), None
        try:
            await answer.begin()
            if not 200 <= answer.status < 300:
                raise ProxyRefusedError(proxy, answer.status)
            connection = new()
            connection.transport, connection.tcp = transport, to_proxy.tcp
            await connection.start_tls(context, server.host)
        except BaseException as error:
            transport.abort()
            if connection is not None and isinstance(error, OSError):
                raise ConnectError(server, error) from error
            raise
        return connection
