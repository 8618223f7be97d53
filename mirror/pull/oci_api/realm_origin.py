"""Chooses the origin of a token realm that the agent serves itself.

A client that has come by TLS should send its password by TLS too. Docker and BuildKit cannot: they request tokens with
another HTTP client, which knows neither the `ca` of hosts.toml nor that a loopback registry is insecure.
"""

from typing import TYPE_CHECKING, Final

from starlette.datastructures import Headers

if TYPE_CHECKING:
    from starlette.types import Scope

PLAIN_USER_AGENTS: Final = ("docker/", "buildkit/")


def realm_origin(scope: Scope) -> str:
    """Return the scheme and the host at which the sender of a request can get its token."""
    headers = Headers(scope=scope)
    is_plain = headers.get("user-agent", "").lower().startswith(PLAIN_USER_AGENTS)
    scheme = "http" if is_plain else scope.get("scheme", "http")
    return f"{scheme}://{headers.get('host')}"
