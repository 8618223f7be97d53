"""Reads the cluster secret and derives keys from it.

Every node that has the secret is trusted as a member. There is no other identity. The key pair for CURVE, ZeroMQ's
encryption of the gossip sockets, is derived here. Applications can derive their own keys with
`ClusterSecret.derive_all`.

**File format.** A UTF-8 file has one secret on each line: the current one first, then previous ones. A secret is any
text of 32 to 4,096 bytes, such as the output of `openssl rand -base64 32`.

- A byte order mark, surrounding white space, empty lines and comment lines (`# ...`) are ignored.
- A line that starts with `base64:` has a binary secret in base64 encoding.
- `openssl` and `base64` wrap long output after 64 or 76 characters. So a line that is too short for a secret continues
  a base64 line of that length above it.

**Rotation.** A node accepts every secret in the file. It listens with the key of the current secret, and advertises
that key in its record. To rotate without downtime, add the new secret above the old one and restart the nodes one by
one. Then delete the old line and restart them again.

**A file that is not UTF-8** is one binary secret. That also hits text in Latin-1 or UTF-16, whose comments then change
the secret. So `ClusterSecret.remark` has a warning.
"""

import base64
import hashlib
import hmac
import re
from pathlib import Path
from typing import Final, NamedTuple, cast

import zmq
import zmq.utils.z85

from gossip.errors import ConfigError

SERVER_KEY_BYTES: Final = 32
"""The size of a CURVE public key."""
SECRET_BYTES_MIN: Final = 32
SECRET_BYTES_MAX: Final = 4096
SECRETS_MAX: Final = 4
"""The maximum number of secrets, the current one included. Each adds a comparison to every authentication."""

FILE_BYTES_MAX: Final = 2 * SECRETS_MAX * SECRET_BYTES_MAX
"""The maximum number of bytes read from a secret file. It is twice what the longest allowed secrets need."""

_BASE64: Final = b"base64:"
_WRAP_COLUMNS: Final = (64, 76)
"""The line lengths at which `openssl` and `base64` wrap their output."""
_BASE64_TEXT: Final = re.compile(rb"(?:[A-Za-z0-9+/]{4})+(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?")
_HASH_BYTES: Final = 32
_SALT: Final = b"skvaller cluster secret"


class CurveKeys(NamedTuple):
    """A CURVE key pair; 32 raw bytes each."""

    public: bytes
    private: bytes


class ClusterSecret:
    """The current secret and previous ones, each of at least 32 random bytes. `repr` never shows them."""

    def __init__(self, current: bytes, *previous: bytes) -> None:
        self.remark = ""
        """A warning about the file that the secret was read from, or an empty string."""
        self._materials = (current, *previous)
        for material in self._materials:
            if isinstance(cast("object", material), str):
                raise ConfigError("secret", "of type str", "bytes")
            if not SECRET_BYTES_MIN <= len(material) <= SECRET_BYTES_MAX:
                allowed = f"{SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} random bytes"
                raise ConfigError("secret", f"{len(material)} bytes", allowed)
        if len(self._materials) > SECRETS_MAX:
            raise ConfigError(
                "secret", f"{len(self._materials)} lines", f"at most {SECRETS_MAX}, the current one first"
            )

    @classmethod
    def from_file(cls, path: Path) -> ClusterSecret:
        """Read a file in the format that this module describes. Raises `ConfigError`."""
        try:
            with path.open("rb") as file:
                content = file.read(FILE_BYTES_MAX)
        except OSError as error:
            raise ConfigError("secret", f"{path} ({error.strerror})", "a file that can be read") from error
        return cls.from_content(content, str(path))

    @classmethod
    def from_content(cls, content: bytes, path: str) -> ClusterSecret:
        """Parse the content of a secret file. `path` is used only in messages. Raises `ConfigError`."""
        try:
            text = content.decode("utf-8-sig")
        except UnicodeDecodeError:
            secret = cls(content)
            secret.remark = (
                f"{path} is not UTF-8, so the whole file is one binary secret, including any comments and line ends. "
                "If it is meant as text, save it as UTF-8 on all nodes"
            )
            return secret
        return cls(*_materials(text.encode()))

    def derive_all(self, label: bytes, length: int = 32) -> list[bytes]:
        """Derive a key of `length` bytes from each secret, the current one first.

        `label` names the purpose. Keys with different labels are independent.
        """
        return [hkdf(material, _SALT, label, length) for material in self._materials]

    def curve_keys(self) -> list[CurveKeys]:
        """Derive a CURVE key pair from each secret, the current one first."""
        return [_pair(private) for private in self.derive_all(b"gossip curve", SERVER_KEY_BYTES)]


def _materials(text: bytes) -> list[bytes]:
    """Return the secrets in the text of a file. Raises `ConfigError`."""
    lines = [line for line in (each.strip() for each in text.split(b"\n")) if line]
    secrets = [line for line in lines if not line.startswith(b"#")]
    if not secrets:  # every line starts with #: a long one without spaces is a password, and not a comment
        secrets = [line for line in lines if len(line) >= SECRET_BYTES_MIN and len(line.split()) == 1]
    if lines and not secrets:
        raise ConfigError("secret", "a comment", f"a line of at least {SECRET_BYTES_MIN} random characters")
    joined: list[bytes] = []
    for line in secrets:
        if len(line) < SECRET_BYTES_MIN and joined and _is_wrapped(joined[-1], line):
            joined[-1] += line
        else:
            joined.append(line)
    return [_material(line) for line in joined] or [b""]


def _is_wrapped(line: bytes, after: bytes) -> bool:
    """Return whether two lines are one base64 secret that was wrapped."""
    return len(line) in _WRAP_COLUMNS and _BASE64_TEXT.fullmatch(line + after) is not None


def _material(line: bytes) -> bytes:
    if not line.startswith(_BASE64):
        return line
    try:
        return base64.b64decode(line.removeprefix(_BASE64), validate=True)
    except ValueError as error:
        raise ConfigError("secret", "a line that is not base64", f"base64 after {_BASE64.decode()}") from error


def _pair(private: bytes) -> CurveKeys:
    public = zmq.curve_public(zmq.utils.z85.encode(private))
    return CurveKeys(zmq.utils.z85.decode(public), private)


def hkdf(material: bytes, salt: bytes, info: bytes, length: int) -> bytes:
    """HKDF-SHA256 (RFC 5869): extract a key from `material`, expand it to `length` bytes for the use `info` names."""
    assert 0 < length <= 255 * _HASH_BYTES
    key = hmac.digest(salt, material, hashlib.sha256)  # HMAC pads an empty salt with zeros, as the RFC requires
    output = block = b""
    for counter in range(1, -(-length // _HASH_BYTES) + 1):
        block = hmac.digest(key, block + info + bytes([counter]), hashlib.sha256)
        output += block
    return output[:length]
