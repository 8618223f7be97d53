"""The HTTP client for registries: GET and HEAD, redirects, and connections that are kept for the next request.

It holds no credentials and no cookies, and decodes nothing. Each URL, including that of a redirect, passes the guard
(`mirror.upstream.address_guard`) and goes through the proxy that the environment sets for it.

Source: RFC 9110 section 15.4 (redirection); containerd's core/remotes/docker/resolver.go
(`CheckRedirect`, `NewHTTPFallback`).
"""

from __future__ import annotations

import asyncio
import ssl
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from mirror.core.error_text import in_words
from mirror.core.http_client.messages import write_request
from mirror.core.http_client.pool import Pool
from mirror.core.http_client.response import exchange
from mirror.upstream.connecting import HEAD_BYTES_MAX, LOGIN_WANTED, ConnectError, Dialer, ProxyRefusedError, Route
from mirror.upstream.redirects import Challengers, is_same_server
from mirror.upstream.urls import Url

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.core.http_client.connection import Connection
    from mirror.core.http_client.response import Response
    from mirror.core.oci import ByteRange
    from mirror.upstream.address_guard import AddressGuard
    from mirror.upstream.proxies import Proxies
    from mirror.upstream.urls import Origin

    Fields = Sequence[tuple[str, str]]
    Tls = ssl.SSLContext | bool

REDIRECTS_MAX: Final = 9
"""As many as containerd follows."""
IDLE_S: Final = 15.0
"""How long a connection waits for its next use; many servers close theirs soon after."""
IDLE_MAX: Final = 64
"""The limit for idle connections to all servers together. Beyond it, the oldest one is closed."""

_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})
_CERTIFICATE_REFUSED: Final = frozenset({400, 495, 496})
"""nginx completes the handshake with a wrong client certificate, and then answers with one of these."""
_NOT_TLS: Final = frozenset({"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"})
"""What OpenSSL reports when a server answers the handshake in plain text."""


class RedirectError(OSError):
    """The server answered with a redirect, and following it failed."""


class _Call(NamedTuple):
    """A request on its way through redirects. `home` is the first server, and `has_left` whether one led away."""

    method: str
    url: Url
    home: Origin
    headers: Fields
    private: Fields
    choices: Sequence[Tls]
    tls_first: bool
    has_left: bool = False


class Client:
    """Keeps connections until `aclose`. To connect may take `connect_s`, and a server may be silent for `silence_s`."""

    def __init__(self, guard: AddressGuard, proxies: Proxies, *, connect_s: float, silence_s: float) -> None:
        self._guard = guard
        self._proxies = proxies
        self._dialer = Dialer(guard, connect_s)
        self._silence_s = silence_s
        self._challengers = Challengers()
        self._pool = Pool(IDLE_S, IDLE_MAX)

    async def request(
        self,
        method: str,
        url: str,
        headers: Fields,
        *,
        private: Fields = (),
        tls: Tls | tuple[Tls, ...] = True,
        tls_first: bool = False,
    ) -> Response:
        """The response after all redirects, with its head read. The caller closes it.

        `private` headers go only to the URL's own server, and `headers` of the same name take precedence.
        `mirror.upstream.redirects` decides which servers get credentials. `tls` is as in `Route`, with one context for
        each client certificate. With `tls_first`, an http URL is tried with TLS first. Raises `OSError`, and ValueError
        for a URL or header that cannot be sent.
        """
        place = Url.parse(url)
        choices = tls if isinstance(tls, tuple) else (tls,)
        return await self._follow(_Call(method, place, place.origin, headers, private, choices, tls_first))

    async def aclose(self) -> None:
        """Close all connections; responses in progress break off."""
        self._pool.close(in_use=True)
        await self._dialer.aclose()

    async def _follow(self, call: _Call) -> Response:
        method, place, home, headers, private, choices, tls_first, has_left = call
        for redirects in range(REDIRECTS_MAX + 1):
            is_home = is_same_server(home, place.origin)
            has_left |= not is_home
            fields = [*without(private, headers), *headers] if is_home else headers
            if has_left:
                fields = self._challengers.allowed(home, place.origin, fields)
            ask = self._ask_tls_first if tls_first and place.origin == home else self._ask_each_certificate
            try:
                response = await ask(method, place, fields, choices)
            except OSError as error:
                if redirects:
                    raise RedirectError(f"it redirects to {place.origin}: {in_words(error)}") from error
                raise
            location = response.headers.get("Location") if response.status in _REDIRECTS else None
            if location is None:
                if response.status == 401:
                    self._challengers.challenged(home, place.origin, headers)
                response.other_origin = "" if is_home else str(place.origin)
                response.target = place.target
                response.repeat = partial(self._repeat, call._replace(url=place, has_left=has_left))
                return response
            response.close()
            place = place.join(location)
        raise RedirectError(f"it sent more than {REDIRECTS_MAX} redirects")

    async def _repeat(self, call: _Call, part: ByteRange | None) -> Response:
        wanted = [("Range", str(part))]
        return await self._follow(call._replace(headers=without(call.headers, wanted) + (wanted if part else [])))

    async def _ask_tls_first(self, method: str, url: Url, headers: Fields, choices: Sequence[Tls]) -> Response:
        """Use plain HTTP only if the server has shown that it does not speak TLS."""
        secured = url.origin.with_tls()
        if not self._is_connected(url, choices[0]):
            try:
                return await self._ask_each_certificate(method, url._replace(origin=secured), headers, choices)
            except ConnectError as error:
                cause = error.os_error
                is_other_port_closed = secured.port != url.origin.port and isinstance(cause, ConnectionRefusedError)
                if not (speaks_plain_http(cause) or is_other_port_closed):
                    raise
        return await self._ask(method, url, headers, choices[0])

    async def _ask_each_certificate(self, method: str, url: Url, headers: Fields, choices: Sequence[Tls]) -> Response:
        """Python cannot see which CAs a server accepts, so client certificates are tried in turn.

        A certificate that has an open connection to the server comes first.
        """
        if len(choices) == 1 or url.origin.scheme == "http":
            return await self._ask(method, url, headers, choices[0])
        *others, last = sorted(choices, key=lambda tls: not self._is_connected(url, tls))
        for tls in others:
            try:
                response = await self._ask(method, url, headers, tls)
            except OSError as error:
                if not isinstance(getattr(error, "os_error", error), ssl.SSLError | ConnectionError):
                    raise
                continue
            if response.status not in _CERTIFICATE_REFUSED:
                return response
            response.close()
        return await self._ask(method, url, headers, last)

    async def _ask(self, method: str, url: Url, headers: Fields, tls: Tls) -> Response:
        server = url.origin
        self._guard.check_place(server.host, server.port)
        route = Route(server, self._proxy(url), tls)
        own = [("Host", server.authority), *([("Authorization", url.login)] if url.login else [])]
        if route.is_forwarded and route.proxy and route.proxy.login:
            own.append(("Proxy-Authorization", route.proxy.login))
        target = f"{server}{url.target}" if route.is_forwarded else url.target
        request = write_request(method, target, [*without(own, headers), *headers])
        response = await self._pool.request(
            route, lambda: self._dialer.connect(route), lambda connection: self._exchange(connection, request)
        )
        if response.status == LOGIN_WANTED and route.is_forwarded and route.proxy:
            response.close()
            raise ProxyRefusedError(route.proxy, response.status)
        return response

    async def _exchange(self, connection: Connection, request: bytes) -> Response:
        async with asyncio.timeout(self._silence_s):
            response = await exchange(self._pool, connection, request, HEAD_BYTES_MAX)
        response.silence_s = self._silence_s
        return response

    def _is_connected(self, url: Url, tls: Tls) -> bool:
        return self._pool.is_connected(Route(url.origin, self._proxy(url), tls))

    def _proxy(self, url: Url) -> Url | None:
        proxy = self._proxies.find(str(url.origin)) if self._proxies.urls else None
        if proxy is not None and proxy.startswith("socks"):
            raise ValueError("the agent cannot use a SOCKS proxy: name an HTTP proxy, or list the registry in NO_PROXY")
        return None if proxy is None else Url.parse(proxy)


def speaks_plain_http(error: BaseException) -> bool:
    """Whether a TLS handshake failed because the server answered in plain text."""
    return isinstance(error, ssl.SSLError) and getattr(error, "reason", None) in _NOT_TLS


def without(fields: Fields, others: Fields) -> list[tuple[str, str]]:
    """The headers whose names are not among those of the others."""
    names = {name.lower() for name, _ in others}
    return [field for field in fields if field[0].lower() not in names]
