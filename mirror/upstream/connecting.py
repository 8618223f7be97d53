"""How a connection to a server comes about: its name, the guard, a proxy's tunnel, TLS.

Source: RFC 8305 (several addresses); RFC 9110 section 9.3.6 (CONNECT).
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final, NamedTuple

from aiohappyeyeballs import start_connection

from mirror.content.threads import in_thread_or_here
from mirror.http1.messages import write_request
from mirror.tls import tls_context
from mirror.upstream.connection import Connection

if TYPE_CHECKING:
    from collections.abc import Callable

    from aiohappyeyeballs import AddrInfoType

    from mirror.upstream.address_guard import AddressGuard
    from mirror.upstream.urls import Origin, Url

NEXT_ADDRESS_S: Final = 0.25
"""After so long the next address of a name is tried as well."""
LOGIN_WANTED: Final = 407
"""The one status that only a proxy gives (RFC 9110 section 15.5.8)."""


class Route(NamedTuple):
    """The way to a server. `tls` is a context, or else whether the system's certificates are to vouch for it."""

    server: Origin
    proxy: Url | None
    tls: ssl.SSLContext | bool

    @property
    def is_forwarded(self) -> bool:
        """Whether the proxy reads the requests: there is no tunnel without TLS."""
        return self.proxy is not None and self.server.scheme == "http"


class ConnectError(OSError):
    """There is no connection to a server or a proxy. `mirror.error_words` tells why, by these attributes."""

    def __init__(self, origin: Origin, cause: OSError) -> None:
        super().__init__(f"no connection to {origin.address}: {cause}")
        self.host, self.port, self.os_error = origin.host, origin.port, cause


class ProxyRefusedError(OSError):
    """A proxy did not pass a request on, so the server has said nothing."""

    def __init__(self, proxy: Url, status: int) -> None:
        advice = ""
        if status == LOGIN_WANTED:
            advice = ": check the login in its URL" if proxy.login else ": add name:password@ to its URL"
        super().__init__(f"the proxy {proxy.origin.address} answered {status}{advice}")


class Connector:
    """Connects where the guard allows it, within `seconds` for all steps together."""

    def __init__(self, guard: AddressGuard, seconds: float) -> None:
        self._guard = guard
        self._seconds = seconds
        self._contexts: dict[bool, asyncio.Task[ssl.SSLContext]] = {}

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
        await asyncio.gather(*self._contexts.values(), return_exceptions=True)

    async def _open(self, origin: Origin, tls: ssl.SSLContext | bool, new: Callable[[], Connection]) -> Connection:
        context = self._context(tls) if origin.scheme == "https" else None
        try:
            plain = await start_connection(
                await self._addresses(origin),
                happy_eyeballs_delay=NEXT_ADDRESS_S,
                socket_factory=self._guard.open_socket,
            )
            try:
                tls_ready = await context if context else None
                _, connection = await asyncio.get_running_loop().create_connection(new, sock=plain)
            except BaseException:
                plain.close()
                raise
            if tls_ready is not None:
                await connection.start_tls(tls_ready, origin.host)
        except OSError as error:
            raise ConnectError(origin, error) from error
        return connection

    async def _tunnel(self, route: Route, proxy: Url, new: Callable[[], Connection]) -> Connection:
        server, context = route.server, self._context(route.tls)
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
            await connection.start_tls(await context, server.host)
        except BaseException as error:
            transport.abort()
            if connection is not None and isinstance(error, OSError):
                raise ConnectError(server, error) from error
            raise
        return connection

    async def _addresses(self, origin: Origin) -> list[AddrInfoType]:
        places: list[tuple[int, str]]
        try:
            places = [(socket.AF_INET6 if ip_address(origin.host).version == 6 else socket.AF_INET, origin.host)]
        except ValueError:
            found = await self._guard.resolver.resolve(origin.host, origin.port, socket.AF_UNSPEC)
            places = [(each["family"], each["host"]) for each in found]
        return [(family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, origin.port)) for family, host in places]

    def _context(self, tls: ssl.SSLContext | bool) -> asyncio.Future[ssl.SSLContext]:
        """A thread reads the system's certificates when they are first needed, while the connection is being made."""
        if not isinstance(tls, bool):
            given: asyncio.Future[ssl.SSLContext] = asyncio.get_running_loop().create_future()
            given.set_result(tls)
            return given
        reading = self._contexts.get(tls)
        if reading is None or (reading.done() and not _is_usable(reading)):
            reading = asyncio.create_task(in_thread_or_here(tls_context, system_cas=True, skip_verify=not tls))
            self._contexts[tls] = reading
        return asyncio.shield(reading)


def _is_usable(reading: asyncio.Task[ssl.SSLContext]) -> bool:
    """OpenSSL does not say when it could not read the certificates, for want of a file descriptor, say."""
    if reading.cancelled() or reading.exception() is not None:
        return False
    context = reading.result()
    return context.verify_mode is ssl.CERT_NONE or context.cert_store_stats()["x509"] > 0
