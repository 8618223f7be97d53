"""Saves the grants that an agent knows, so that they outlast a restart of all agents during an outage.

The file has a line with its version, then each gossip key after one byte with its length, and then the SHA-256 of all
that. A file that differs in any way is ignored as a whole: a part of it could have a yes without the later refusal.
"""

from __future__ import annotations

import hashlib
import logging
import os
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

HEADER: Final = b"skvaller grants 1\n"
FILE_BYTES_MAX: Final = 32 * 1024 * 1024
"""More than the largest table of grants needs."""

_SUM_BYTES: Final = 32

log = logging.getLogger("mirror.cluster")


def read_keys(file: Path) -> list[bytes]:
    """Return the saved keys, or none if the file is missing or damaged. Blocks."""
    try:
        with file.open("rb") as opened:
            data = opened.read(FILE_BYTES_MAX)
    except FileNotFoundError:
        return []
    except OSError as error:
        log.warning("%s: %s; private images rely on the grants that other agents know", file, error.strerror)
        return []
    body = data[:-_SUM_BYTES]
    if not body.startswith(HEADER) or hashlib.sha256(body).digest() != data[-_SUM_BYTES:]:
        log.warning("%s is damaged or has another version; private images rely on the grants of other agents", file)
        return []
    keys = []
    start = len(HEADER)
    while start < len(body):
        end = start + 1 + body[start]
        keys.append(body[start + 1 : end])
        start = end
    return keys


def write_keys(file: Path, keys: Iterable[bytes]) -> None:
    """Replace the file in one step. Only its owner can read it. Blocks, and raises `OSError`."""
    body = HEADER + b"".join(bytes([len(key)]) + key for key in keys)
    new = file.with_name(f"{file.name}.new")
    new.unlink(missing_ok=True)
    with os.fdopen(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as opened:
        opened.write(body + hashlib.sha256(body).digest())
        opened.flush()
        os.fsync(opened.fileno())
    new.replace(file)
