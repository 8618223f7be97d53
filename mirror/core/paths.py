"""Asks what is at a path. `Path.exists` and its kin would take a file that cannot be reached for a missing one.

These functions raise `OSError` instead, so that a lack of permission or a failing disk does not look like an empty
directory or a first start.
"""

import errno
import stat
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

_MISSING: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})


def exists(path: Path) -> bool:
    """Whether a path leads to anything."""
    return _mode(path) != 0


def is_dir(path: Path) -> bool:
    """Whether a path leads to a directory."""
    return stat.S_ISDIR(_mode(path))


def is_file(path: Path) -> bool:
    """Whether a path leads to a regular file."""
    return stat.S_ISREG(_mode(path))


def _mode(path: Path) -> int:
    try:
        return path.stat().st_mode
    except ValueError:  # no file can have this name
        return 0
    except OSError as error:
        if error.errno in _MISSING:
            return 0
        raise
