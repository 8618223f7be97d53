"""Decides which server gets a client's credentials when a registry redirects.

The registry itself gets them, also after a redirect from http to https, but not after a detour through another server.
Another server, such as a blob store, normally gets none, and never gets a password.

The exception is a token that must be meant for that other server. For example, a custom domain redirects to a public
registry. The public registry *challenges* the client (it answers with 401), so the client gets a token for the public
registry. The token follows the redirect if all of these hold:

- The server has challenged a request that had no credentials.
- Neither the registry itself nor any other server has challenged the registry's clients.
- The redirect does not lead from https to http.
"""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.upstream.urls import Origin

    Fields = Sequence[tuple[str, str]]

REGISTRIES_MAX: Final = 1024
"""The maximum number of registries in `Challengers`. For any further registry, no token follows a redirect."""

_CREDENTIALS: Final = frozenset({"authorization", "cookie", "proxy-authorization"})


def is_same_server(registry: Origin, target: Origin) -> bool:
    """Whether a redirect stays with the registry, or only upgrades the connection to TLS."""
    is_upgrade = (registry.scheme, target.scheme) == ("http", "https") and registry.host == target.host
    return is_upgrade or target == registry


class Challengers:
    """For each registry, the redirect target that has challenged its clients, if no other server has done so."""

    def __init__(self) -> None:
        self._challengers: dict[Origin, Origin | None] = {}  # None: the registry itself, or several servers

    def challenged(self, registry: Origin, server: Origin, headers: Fields) -> None:
        """Record that a request for a registry, with these headers, ended in a 401 from `server`."""
        if registry not in self._challengers and len(self._challengers) >= REGISTRIES_MAX:
            return
        if is_same_server(registry, server) or self._challengers.get(registry, server) != server:
            self._challengers[registry] = None
        elif not any(name.lower() == "authorization" for name, _ in headers):
            self._challengers[registry] = server

    def allowed(self, registry: Origin, server: Origin, headers: Fields) -> list[tuple[str, str]]:
        """Return the headers that may be sent to a server after a redirect has left the registry."""
        is_downgrade = (registry.scheme, server.scheme) == ("https", "http")
        gets_token = self._challengers.get(registry) == server and not is_downgrade
        return [
            (name, value)
            for name, value in headers
            if name.lower() not in _CREDENTIALS
            or (gets_token and name.lower() == "authorization" and value.lower().startswith("bearer "))
        ]
