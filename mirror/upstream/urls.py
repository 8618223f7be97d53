"""Splits a URL into the server to connect to and the target to request.

The target is not normalized, because links to storage are signed. Only a fragment is dropped, a leading slash is added
if it is missing, and characters that a request line cannot contain are escaped. A relative redirect is first resolved
with `urljoin`.

Source: RFC 9110 sections 4.2 (http and https URIs), 4.3.1 (origin) and 10.2.2 (Location).
"""

import re
from base64 import b64encode
from typing import Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes, urljoin, urlsplit

from mirror.core.addresses import host_port

_PORTS: Final = {"http": 80, "https": 443}
_URL: Final = re.compile(r"(https?://[^/?#]+)([^#]*)", re.IGNORECASE)
_HOST: Final = re.compile(r"[a-z0-9._:%-]+")
_NOT_IN_TARGET: Final = re.compile(r"[^\x21-\x7e]+")


class Origin(NamedTuple):
    """A server. The scheme and host are in lower case, and an IPv6 address has no brackets."""

    scheme: str
    host: str
    port: int

    @property
    def address(self) -> str:
        """`host:port`."""
        return host_port(self.host, self.port)

    @property
    def authority(self) -> str:
        """`host:port`, or only the host if the port is the scheme's default."""
        return self.address.removesuffix(f":{_PORTS[self.scheme]}")

    def with_tls(self) -> Origin:
        """Return the same server with https. The default port becomes 443, and any other port stays."""
        return Origin("https", self.host, 443 if self.port == _PORTS[self.scheme] else self.port)

    def __str__(self) -> str:
        return f"{self.scheme}://{self.authority}"


class Url(NamedTuple):
    """A parsed URL.

    - `target` is the path with the query.
    - `login` is the Authorization header for the credentials in the URL, or "" if it has none.
    """

    origin: Origin
    target: str
    login: str

    @classmethod
    def parse(cls, text: str) -> Url:
        """Parse an absolute URL. Only characters that a request line cannot contain are escaped. Raises ValueError."""
        match = _URL.match(text)
        if match is None:
            raise ValueError(f"{text.partition(':')[0][:16]!r} does not begin an http or https URL with a host")
        origin, login = _read_origin(match[1])
        target = _NOT_IN_TARGET.sub(lambda part: quote(part[0], errors="surrogateescape"), match[2])
        return cls(origin, target if target.startswith("/") else f"/{target}", login)

    def join(self, location: str) -> Url:
        """Return the URL that a redirect from this one names. Raises ValueError."""
        return Url.parse(location if _URL.match(location) else urljoin(f"{self.origin}{self.target}", location))


def _read_origin(text: str) -> tuple[Origin, str]:
    parts = urlsplit(text)
    host = parts.hostname or ""
    host = (host if host.isascii() else host.encode("idna").decode()).lower()
    if not _HOST.fullmatch(host) or parts.port == 0:
        raise ValueError("a URL without a usable host and port")
    login = ""
    if parts.username or parts.password:
        pair = b":".join(unquote_to_bytes(each or "") for each in (parts.username, parts.password))
        login = f"Basic {b64encode(pair).decode()}"
    return Origin(parts.scheme, host, parts.port or _PORTS[parts.scheme]), login
