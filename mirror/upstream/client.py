"""The HTTP client for registries: GET and HEAD, redirects, and connections that are kept for the next request.

It holds no credentials and no cookies, and decodes nothing. Each URL, a redirect's too, passes the guard
(`mirror.upstream.address_guard`) and goes through the proxy that the environment has for it.

Source: RFC 9110 section 15.4 (redirection); RFC 9112 section 9.3.1 (retrying requests).
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from mirror.upstream.connecting import LOGIN_WANTED, Connector, ProxyRefusedError, Route
from mirror.upstream.connection import Connection, NoAnswerError, write_request
from mirror.upstream.urls import Url

if TYPE_CHECKING:
    import ssl
    from collections.abc import Sequence

    from mirror.upstream.address_guard import AddressGuard
    from mirror.upstream.connection import Response
    from mirror.upstream.proxies import Proxies

    Fields = Sequence[tuple[str, str]]

REDIRECTS_MAX: Final = 5
IDLE_S: Final = 15.0
"""How long a connection waits for its next use; many servers close theirs soon after."""
IDLE_MAX: Final = 64
"""Idle connections to all servers together; beyond, the one that waits longest is closed."""

_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})
_CREDENTIALS: Final = frozenset({"authorization", "cookie", "proxy-authorization"})


class Client:
    """Keeps connections until `aclose`. To connect may take `connect_s`, and a server may be silent for `silence_s`."""

    def __init__(self, guard: AddressGuard, proxies: Proxies, *, connect_s: float, silence_s: float) -> None:
        self._guard = guard
        self._proxies = proxies
        self._connector = Connector(guard, connect_s)
        self._silence_s = silence_s
        self._open: dict[Connection, Route] = {}
        self._idle: dict[Connection, float] = {}  # the one that waits longest comes first
        self._sweeping: asyncio.TimerHandle | None = None
        self._all_closed = asyncio.Event()

    async def request(
        self, method: str, url: str, headers: Fields, *, private: Fields = (), tls: ssl.SSLContext | bool = True
    ) -> Response:
        """The answer at the end of all redirects, with its head read; the caller's to close.

        `private` headers go to the URL's own server alone, and give way to `headers` of the same name. Credentials end
        at the first redirect to another origin. `tls` is as in `Route`. Raises `OSError`, and ValueError for a URL or
        header that cannot be sent.
        """
        place = Url.parse(url)
        home, is_trusted = place.origin, True
        for _ in range(REDIRECTS_MAX + 1):
            fields = headers
            if private and place.origin in {home, home.with_tls()}:
                fields = [*without(private, headers), *headers]
            is_trusted &= place.origin == home
            if not is_trusted:
                fields = [field for field in fields if field[0].lower() not in _CREDENTIALS]
            response = await self._ask(method, place, fields, tls)
            location = response.headers.get("Location") if response.status in _REDIRECTS else None
            if location is None:
                return response
            response.close()
            place = place.join(location)
        raise OSError(f"it leads on through more than {REDIRECTS_MAX} redirects")

    async def aclose(self) -> None:
        """Close all connections; answers that are under way break off."""
        if self._sweeping is not None:
            self._sweeping.cancel()
        while self._open:
            self._all_closed.clear()
            for connection in list(self._open):
                connection.close()
            await self._all_closed.wait()
        await self._connector.aclose()

    async def _ask(self, method: str, url: Url, headers: Fields, tls: ssl.SSLContext | bool) -> Response:
        """An idle connection may have been closed by the server just now, so what got no answer is sent again."""
        server = url.origin
        self._guard.check_place(server.host, server.port)
        route = Route(server, self._proxy(url), tls)
        own = [("Host", server.authority), *([("Authorization", url.login)] if url.login else [])]
        if route.is_forwarded and route.proxy and route.proxy.login:
            own.append(("Proxy-Authorization", route.proxy.login))
        target = f"{server}{url.target}" if route.is_forwarded else url.target
        request = write_request(method, target, [*without(own, headers), *headers])
        if (idle := self._take(route)) is not None:
            try:
                return await self._exchange(idle, route, method, request)
            except NoAnswerError:
                pass
        connection = await self._connector.connect(route, lambda: Connection(self._keep, self._lost))
        if connection.is_open:
            self._open[connection] = route
        return await self._exchange(connection, route, method, request)

    async def _exchange(self, connection: Connection, route: Route, method: str, request: bytes) -> Response:
        response = connection.send(request, self._silence_s, has_body=method != "HEAD")
        try:
            await response.begin()
        except BaseException:
            response.close()
            raise
        if response.status == LOGIN_WANTED and route.is_forwarded and route.proxy:
            response.close()
            raise ProxyRefusedError(route.proxy, response.status)
        return response

    def _proxy(self, url: Url) -> Url | None:
        proxy = self._proxies.find(str(url.origin)) if self._proxies.urls else None
        if proxy is not None and proxy.startswith("socks"):
            raise ValueError("the agent cannot use a SOCKS proxy: name an HTTP proxy, or list the registry in NO_PROXY")
        return None if proxy is None else Url.parse(proxy)

    def _take(self, route: Route) -> Connection | None:
        for connection in reversed(self._idle):
            if connection.is_open and self._open[connection] == route:
                del self._idle[connection]
                return connection
        return None

    def _keep(self, connection: Connection) -> None:
        self._idle[connection] = asyncio.get_running_loop().time()
        if len(self._idle) > IDLE_MAX:
            self._close_oldest()
        if self._sweeping is None:
            self._sweep()

    def _lost(self, connection: Connection) -> None:
        self._idle.pop(connection, None)
        self._open.pop(connection, None)
        if not self._open:
            self._all_closed.set()

    def _sweep(self) -> None:
        """Close the connections that were idle for too long, and come again when the next one is due."""
        loop = asyncio.get_running_loop()
        self._sweeping = None
        while self._idle and self._sweeping is None:
            left_s = next(iter(self._idle.values())) + IDLE_S - loop.time()
            if left_s > 0:
                self._sweeping = loop.call_later(left_s, self._sweep)
            else:
                self._close_oldest()

    def _close_oldest(self) -> None:
        oldest = next(iter(self._idle))
        del self._idle[oldest]
        oldest.close()


def without(fields: Fields, others: Fields) -> list[tuple[str, str]]:
    """The headers whose names are not among those of the others."""
    names = {name.lower() for name, _ in others}
    return [field for field in fields if field[0].lower() not in names]
