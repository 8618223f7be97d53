"""Hashes passwords with a key from the cluster secret, so that members can recognize one without ever storing it.

A hash cannot be converted to a new secret without its password. So while an agent has a current and a previous secret,
it *wraps* the previous hash key: it encrypts that key with the current one. Wrapped keys are shared and saved like
grants (`mirror.p2p.cluster.grants`), and keep the old hashes usable after the previous secret is gone.

A wrapped key is `z<id of the wrapping key><id of the wrapped key><the wrapped key, encrypted>`.
"""

import hmac
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.keys import WRAPPED_GROUP

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

KEY_LABEL: Final = b"skvaller passwords"
"""The label with which the hash keys are derived from the cluster's secrets."""
HASH_BYTES: Final = 16
KEYS_MAX: Final = 32
"""The maximum number of hash keys. A password that no pull has used for as many rotations is forgotten."""

_ID_BYTES: Final = 8
_KEY_BYTES: Final = 32


class PasswordHashes:
    """`keys` have 32 bytes each, and the current one comes first. `wrapped` has the wrapped keys in use."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._own = list(keys)
        self._keys = list(keys)
        self.wrapped = [_wrap(keys[0], previous) for previous in keys[1:]]

    def of(self, password: str) -> tuple[bytes, ...]:
        """Return a password's hash with each key, the current one first."""
        data = b"password " + password.encode(errors="backslashreplace")
        return tuple(hmac.digest(key, data, "sha256")[:HASH_BYTES] for key in self._keys)

    def learn(self, wrapped: Iterable[bytes]) -> None:
        """Unwrap the keys of earlier secrets. Anything that no known key unwraps is ignored."""
        offered = sorted({*self.wrapped, *wrapped})
        self._keys = list(self._own)
        self.wrapped = [_wrap(self._own[0], previous) for previous in self._own[1:]]
        for key in self._keys:  # grows, from the newest secret to the oldest
            for each in offered:
                previous = _unwrap(key, each)
                if previous and previous not in self._keys and len(self._keys) < KEYS_MAX:
                    self._keys.append(previous)
                    self.wrapped.append(each)


def _wrap(key: bytes, previous: bytes) -> bytes:
    return WRAPPED_GROUP + _id(key) + _id(previous) + _mask(key, _id(previous), previous)


def _unwrap(key: bytes, wrapped: bytes) -> bytes | None:
    body = wrapped.removeprefix(WRAPPED_GROUP + _id(key))
    if len(body) != _ID_BYTES + _KEY_BYTES:
        return None
    previous = _mask(key, body[:_ID_BYTES], body[_ID_BYTES:])
    return previous if _id(previous) == body[:_ID_BYTES] else None


def _mask(key: bytes, nonce: bytes, data: bytes) -> bytes:
    """Encrypt or decrypt one key. The nonce is that key's id, so no pad is used for two different keys."""
    pad = hmac.digest(key, b"wrap " + nonce, "sha256")
    return bytes(a ^ b for a, b in zip(data, pad, strict=True))


def _id(key: bytes) -> bytes:
    return hmac.digest(key, b"id", "sha256")[:_ID_BYTES]
