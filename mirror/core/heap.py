"""Tunes glibc's heap (mallopt(3)). With other C libraries, these functions do nothing.

Free memory that the heap keeps saves the kernel from mapping new pages for each chunk of a download.
"""

import ctypes
from typing import Final

MAPPED_BYTES_MIN: Final = 4 * 1024 * 1024
"""The size from which an allocation gets its own mapping. It exceeds the largest chunk."""
KEPT_BYTES: Final = 8 * 1024 * 1024
"""How much free memory the heap normally keeps."""
BUSY_KEPT_BYTES: Final = 32 * 1024 * 1024
"""How much it keeps during a large download, which frees up to a whole window of chunks at once."""

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_libc = ctypes.CDLL(None)
_mallopt = getattr(_libc, "mallopt", lambda *_: 0)
_malloc_trim = getattr(_libc, "malloc_trim", lambda *_: 0)


def tune() -> None:
    """Set the heap up for an agent. All threads share it, so that one can reuse the memory that another has freed."""
    _mallopt(_M_ARENA_MAX, 1)
    _keep(KEPT_BYTES)


def keep_free_memory() -> None:
    """Keep more free memory until the next call of `release_free_memory`."""
    _keep(BUSY_KEPT_BYTES)


def release_free_memory() -> None:
    """Return all free memory to the kernel. An idle agent would otherwise keep that of its last download."""
    _keep(KEPT_BYTES)
    _malloc_trim(0)


def _keep(size: int) -> None:
    _mallopt(_M_MMAP_THRESHOLD, MAPPED_BYTES_MIN)  # setting either threshold stops glibc from adapting the other
    _mallopt(_M_TRIM_THRESHOLD, size)
