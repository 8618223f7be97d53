"""Whether a store's file is whole: it may be cut off after a power failure, or a bad disk may not give it."""

from __future__ import annotations

import errno
import hashlib
import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

    from mirror.core.oci import Digest

SIZE_ATTRIBUTE: Final = "user.skvaller.size"
"""Beside a file's bytes (extended attributes): how many there were when they had the right digest."""
SHORTAGES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN, errno.EINTR, None})
"""What this process lacks for a moment, which says nothing about a file. None: there was no thread."""


def is_fault_of_file(error: OSError) -> bool:
    """Whether an error says that a file cannot be read, not that there is none or that this process lacks something."""
    return error.errno not in SHORTAGES | {errno.ENOENT}


def note_size(file: Path, size: int) -> None:
    """Note how many bytes a file has that was just found right; not every file system can."""
    with suppress(OSError, AttributeError):  # Python 3.11 on musl has no extended attributes
        os.setxattr(file, SIZE_ATTRIBUTE, b"%d" % size)


def has_noted_size(file: Path | str, size: int) -> bool:
    """Whether a file that has `size` bytes had as many when it was found right; also true when that was not noted."""
    try:
        return os.getxattr(file, SIZE_ATTRIBUTE) == b"%d" % size
    except (OSError, AttributeError):
        return True


def is_whole(file: Path, digest: Digest) -> bool:
    """Whether a file has the bytes of its digest; reads all of it.

    Raises `FileNotFoundError` when there is none, and another `OSError` when that cannot be found out now.
    """
    try:
        with open(os.open(file, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW), "rb") as opened:  # noqa: PTH123
            return hashlib.file_digest(opened, digest.algorithm).hexdigest() == digest.hex
    except OSError as error:
        if is_fault_of_file(error):
            return False
        raise
