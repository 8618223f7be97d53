"""Stores the keys of a node's set when it leaves, so that it has to send only the changes after a restart.

The key file is next to the file with the epoch counter (`Config.epoch_file`). It is valid only for the epoch that wrote
it. If the node has since run again and crashed, the counters differ and the key file is ignored.

Without a valid key file, the node sends its whole set. The exception is a set that has not changed at all, for which
its hash is enough.

The format is:

    magic, the epoch counter (8 bytes), a hash of the rest (16 bytes), then each key after its length (2 bytes)
"""

import hashlib
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from gossip.state.cell import KEY_BYTES_MAX, framed
from gossip.state.or_set import KEYS_PER_OWNER_MAX, OWNER_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

MAGIC: Final = b"gossip keys 1\n"
COUNTER_BYTES: Final = 8
HASH_BYTES: Final = 16
LENGTH_BYTES: Final = 2
_HEADER_BYTES: Final = len(MAGIC) + COUNTER_BYTES + HASH_BYTES
KEY_FILE_BYTES_MAX: Final = _HEADER_BYTES + OWNER_BYTES_MAX + LENGTH_BYTES * KEYS_PER_OWNER_MAX


def load_keys(epoch_file: Path | None, counter: int) -> list[bytes]:
    """Return the keys that the node held when it left in epoch `counter`, or an empty list if they are unknown."""
    if epoch_file is None:
        return []
    try:
        with _key_file_path(epoch_file).open("rb") as file:
            content = file.read(KEY_FILE_BYTES_MAX + 1)
    except OSError:
        return []
    body = content[_HEADER_BYTES:]
    if len(content) > KEY_FILE_BYTES_MAX or content[:_HEADER_BYTES] != _header(counter, body):
        return []
    keys = []
    at = 0
    while at < len(body):
        start = at + LENGTH_BYTES
        at = start + int.from_bytes(body[at:start])
        keys.append(body[start:at])
    return keys


def save_keys(epoch_file: Path | None, counter: int, keys: Sequence[bytes]) -> None:
    """Store the keys that the node holds as it leaves in epoch `counter`. Errors are ignored.

    Tens of thousands of keys take a few milliseconds. There is no fsync, because the hash detects a partial write.
    """
    if epoch_file is None:
        return
    assert all(len(key) <= KEY_BYTES_MAX for key in keys)
    body = framed(keys)
    path = _key_file_path(epoch_file)
    new = path.with_name(path.name + ".new")
    with suppress(OSError):
        new.touch(0o600)  # keys may contain names that other users must not read
        with new.open("wb") as file:
            file.write(_header(counter, body) + body)
        new.replace(path)


def _key_file_path(epoch_file: Path) -> Path:
    return epoch_file.with_name(epoch_file.name + ".keys")


def _header(counter: int, body: bytes) -> bytes:
    checksum = hashlib.blake2b(body, digest_size=HASH_BYTES, usedforsecurity=False).digest()
    return MAGIC + counter.to_bytes(COUNTER_BYTES) + checksum
