"""The push token.

It is derived from the cluster secret, and authorizes only operations on pushed images: pushing, removing and
prefetching them, pulling them from the push port for CI jobs, and draining a node.
"""

import base64
import hmac
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

    from gossip import ClusterSecret

PREFIX: Final = "skvaller-push-"
"""The start of every push token. It identifies the token in credentials, so that it is never forwarded to a
registry.
"""
ANONYMOUS: Final = f"{PREFIX}anonymous"
"""The bearer token of a client without credentials. It allows nothing that a request without a token could not do."""


class PushTokens:
    """The tokens of the current secret and, during a rotation, of the previous ones."""

    def __init__(self, secret: ClusterSecret) -> None:
        self._tokens = [PREFIX + key.hex() for key in secret.derive_all(b"skvaller push token")]

    @property
    def current(self) -> str:
        """The token to give to users."""
        return self._tokens[0]

    def accepts(self, token: str) -> bool:
        """Whether `token` is a valid push token. Each comparison takes constant time."""
        return any(hmac.compare_digest(token.encode(), each.encode()) for each in self._tokens)


def read_token(authorization: str) -> str:
    """The bearer token or the password in an Authorization header; "" if there is none. The user name is ignored."""
    scheme, _, value = authorization.strip().partition(" ")
    if scheme.lower() != "basic":
        return value.strip()
    try:
        return base64.b64decode(value).decode().partition(":")[2].strip()
    except ValueError:
        return ""


def has_token(authorization: str) -> bool:
    """Whether an Authorization header has a push token anywhere, valid or not, also as the user name."""
    try:
        decoded = base64.b64decode(authorization.strip().partition(" ")[2])
    except ValueError:
        decoded = b""
    return PREFIX in authorization or PREFIX.encode() in decoded


def without_token(headers: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return a request's headers without any Authorization header that contains a push token."""
    return [each for each in headers if each[0] != b"authorization" or not has_token(each[1].decode("latin-1"))]
