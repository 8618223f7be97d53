"""Records which endpoint a runtime's token is for: the registry, or a cache in front of it.

A runtime answers the challenge that the agent relays, and then sends the token without saying who issued it.
`mirror.upstream.mirrors` therefore assigns a token to the first endpoint that it sends the token to, and shows it to no
other endpoint. If the agent has fetched the token, it also knows the issuer. A cache then gets the token only if its
own challenge names that token server, because the runtime may have answered an earlier challenge of another host.

A password is not assigned to an endpoint. The runtime chooses it by the image's name, and without the agent would send
the same one to the registry and to its caches. `mirror.upstream.mirrors` decides which mirrors get credentials at all.
"""

import hmac
import secrets
from typing import Final

from cachetools import FIFOCache

from mirror.upstream.challenge import Challenge, is_basic
from mirror.upstream.endpoints import read_host

TOKENS_MAX: Final = 4096
"""The maximum number of remembered tokens. The oldest is forgotten first."""


class Logins:
    """The hashes of tokens, each with the URL of its endpoint."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)
        self._urls: FIFOCache[bytes, str] = FIFOCache(TOKENS_MAX)
        self._issuers: FIFOCache[bytes, str] = FIFOCache(TOKENS_MAX)

    def issued(self, token: str, realm: str) -> None:
        """Record that the token server at the URL `realm` has issued a token."""
        self._issuers[self._hash(f"Bearer {token}")] = read_host(realm)

    def answers(self, authorization: str, challenge: Challenge | None) -> bool:
        """Whether an Authorization header may be meant for a challenge. `challenge` is None if that is Basic."""
        issuer = self._issuers.get(self._hash(authorization))
        return issuer is None or (challenge is not None and read_host(challenge.realm) == issuer)

    def place(self, authorization: str | None) -> str | None:
        """Return the URL of the endpoint that a token is assigned to. None for a password or an unassigned token."""
        return self._urls.get(self._hash(authorization)) if authorization is not None else None

    def claim(self, url: str, authorization: str | None) -> bool:
        """Return whether the endpoint at `url` may see this Authorization header.

        A token that has no endpoint yet is assigned to this one.
        """
        if authorization is None or is_basic(authorization):
            return True
        return self._urls.setdefault(self._hash(authorization), url) == url

    def _hash(self, authorization: str) -> bytes:
        return hmac.digest(self._key, authorization.encode(), "sha256")[:16]
