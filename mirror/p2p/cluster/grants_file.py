"""Saves the grants that an agent knows, so that they outlast a restart of all agents during an outage.

The file has a line with its version, then each gossip key after one byte with its length, and then the SHA-256 of all
that. A file that differs in any way is ignored as a whole: a part of it could have a yes without the later refusal.

The file lies beside `epoch_file`, with mode 0600. Its grants survive a rotation of the cluster secret.

Each write has all grants, so a large table is saved less often. Until then, other members advertise what it lacks.
"""

import asyncio
import hashlib
import logging
import os
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Final

from mirror.core.threads import in_thread

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

HEADER: Final = b"skvaller grants 1\n"
FILE_BYTES_MAX: Final = 64 * 1024 * 1024
"""More than the largest table of grants needs."""
BYTES_PER_S: Final = 20_000
"""The average rate of writing, which is 1.7 GB a day."""
AHEAD_S: Final = 3600.0
"""How far the writes may get ahead of that rate to save a refusal at once."""

_SUM_BYTES: Final = 32

log = logging.getLogger("mirror.cluster")


class GrantsFile:
    """Decides when to save `keys`, and repeats a failed save. Without a `file`, it does nothing."""

    def __init__(self, file: Path | None, keys: Callable[[], Iterable[bytes]]) -> None:
        self._file = file
        self._keys = keys
        self._is_changed = False
        self._has_ended_yes = False
        self._has_failed = False
        self._due_at = 0.0

    def read(self) -> Iterable[bytes]:
        """Return the saved keys. Blocks."""
        return read_keys(self._file) if self._file else ()

    def changed(self, *, ends_yes: bool = False) -> None:
        """Record that the keys have changed. `ends_yes` means that the file may allow what is now refused."""
        self._is_changed = True
        self._has_ended_yes |= ends_yes

    async def save_if_due(self) -> None:
        """Call `save`, unless that would exceed `BYTES_PER_S`."""
        if self._due_at - asyncio.get_running_loop().time() <= (AHEAD_S if self._has_ended_yes else 0):
            await self.save()

    async def save(self) -> None:
        """Save the keys if they have changed."""
        if not (self._file and self._is_changed):
            return
        has_ended_yes = self._has_ended_yes
        self._is_changed = False
        self._has_ended_yes = False
        try:
            size = await in_thread(write_keys, self._file, self._keys())
        except OSError as error:
            self.changed(ends_yes=has_ended_yes)
            if not self._has_failed:
                log.warning("%s: %s; the agent keeps trying to save who may pull", self._file, error.strerror)
            self._has_failed = True
            if has_ended_yes:
                with suppress(OSError):
                    await in_thread(self._file.unlink)
        else:
            self._has_failed = False
            self._due_at = max(self._due_at, asyncio.get_running_loop().time()) + size / BYTES_PER_S


def read_keys(file: Path) -> Iterator[bytes]:
    """Yield the saved keys, or none if the file is missing or damaged. Blocks."""
    try:
        with file.open("rb") as opened:
            data = opened.read(FILE_BYTES_MAX)
    except FileNotFoundError:
        return
    except OSError as error:
        log.warning("%s: %s; private images rely on other agents' cached authorizations", file, error.strerror)
        return
    body = data[:-_SUM_BYTES]
    if not body.startswith(HEADER) or hashlib.sha256(body).digest() != data[-_SUM_BYTES:]:
        log.warning(
            "%s is damaged or has another version; private images rely on other agents' cached authorizations", file
        )
        return
    start = len(HEADER)
    while start < len(body):
        end = start + 1 + body[start]
        yield body[start + 1 : end]
        start = end


def write_keys(file: Path, keys: Iterable[bytes]) -> int:
    """Replace the file in one step, and return its size. Only its owner can read it. Blocks, and raises `OSError`."""
    checksum = hashlib.sha256()
    new = file.with_name(f"{file.name}.new")
    new.unlink(missing_ok=True)
    try:
        with os.fdopen(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as opened:
            for part in chain([HEADER], (bytes([len(key)]) + key for key in keys)):
                checksum.update(part)
                opened.write(part)
            opened.write(checksum.digest())
            opened.flush()
            os.fsync(opened.fileno())
            size = opened.tell()
        new.replace(file)
    finally:
        new.unlink(missing_ok=True)  # a part of it would keep a full disk full
    return size
