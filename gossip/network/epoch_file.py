"""Stores a node's epoch counter in a file, so that each restart begins a higher epoch."""

import os
from typing import TYPE_CHECKING, Final

from gossip.errors import EpochFileError
from gossip.wire.fields import COUNTER_MAX

if TYPE_CHECKING:
    from pathlib import Path

EPOCH_FILE_BYTES_MAX: Final = 32
"""The maximum number of bytes read from the file, which holds one decimal number."""


def load_counter(path: Path | None) -> int:
    """Return the stored counter, or 0 if there is none. Raises `EpochFileError` if the file cannot be read.

    A file without a valid number is treated as missing. The other members still know the previous epoch.
    """
    if path is None:
        return 0
    try:
        with path.open("rb") as file:
            text = file.read(EPOCH_FILE_BYTES_MAX)
    except FileNotFoundError:
        return 0
    except OSError as error:
        raise EpochFileError(error.errno, f"cannot read the epoch file {path}: {error.strerror}") from error
    counter = int(text) if text.strip().isdigit() else 0
    return counter if counter < COUNTER_MAX else 0


def save_counter(path: Path | None, counter: int) -> None:
    """Store the counter so that it survives a power loss.

    This blocks the event loop for the fsync, because nothing may be sent in the new epoch before it is stored. It
    happens at the start, and in the rare case that a running node raises its epoch.
    """
    if path is None:
        return
    try:
        new = path.with_name(path.name + ".new")
        with new.open("wb") as file:
            file.write(b"%d\n" % counter)
            file.flush()
            os.fsync(file.fileno())
        new.replace(path)
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
    except OSError as error:
        raise EpochFileError(error.errno, f"cannot write the epoch file {path}: {error.strerror}") from error
