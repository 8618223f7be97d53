"""Opens and reads a file on the event loop if the kernel can do so without disk I/O.

openat2(2) with RESOLVE_CACHED (Linux 5.12) succeeds only if the path is in the kernel's name cache. preadv2(2) with
RWF_NOWAIT reads only from the page cache. Both take a few microseconds, while using a thread takes about a hundred.

The functions return None if the data is not cached, or if the kernel or the container's seccomp filter is too old for
these calls. The caller must then use a thread.

The agent no longer uses this module. It remains for programs that were written against an earlier release.
"""

from __future__ import annotations

import ctypes
import errno
import os
from typing import Final

_OPENAT2: Final = 437
"""The system call number of openat2(2). It is the same on the common architectures."""
_AT_FDCWD: Final = -100
_RESOLVE_CACHED: Final = 0x20
_NEEDS_THREAD: Final = frozenset({errno.EAGAIN, errno.ENOSYS, errno.EPERM, errno.EINVAL, errno.E2BIG})
"""The errors of openat2(2) which mean that the path is not cached, or that the call is not available."""

# PyDLL keeps the GIL. The call never blocks, but reacquiring the GIL might.
_syscall = ctypes.PyDLL(None, use_errno=True).syscall
_syscall.restype = ctypes.c_long
_syscall.argtypes = (ctypes.c_long, ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p, ctypes.c_size_t)


class _OpenHow(ctypes.Structure):
    _fields_ = (("flags", ctypes.c_uint64), ("mode", ctypes.c_uint64), ("resolve", ctypes.c_uint64))


_HOW: Final = _OpenHow(os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW, 0, _RESOLVE_CACHED)
_HOW_AT: Final = ctypes.addressof(_HOW)
_HOW_BYTES: Final = ctypes.sizeof(_HOW)


def open_cached(path: str) -> int | None:
    """Open a file for reading, or return None if that might block. The caller must close the descriptor.

    Raises `OSError` as `os.open` does.
    """
    descriptor = _syscall(_OPENAT2, _AT_FDCWD, os.fsencode(path), _HOW_AT, _HOW_BYTES)
    if descriptor >= 0:
        return int(descriptor)
    number = ctypes.get_errno()
    if number in _NEEDS_THREAD:
        return None
    raise OSError(number, os.strerror(number), path)


def read_cached(descriptor: int, start: int, size: int) -> bytes | None:
    """Read `size` bytes at offset `start`. Return None unless all of them are in the page cache."""
    try:
        buffer = bytearray(size)
        read = os.preadv(descriptor, [buffer], start, os.RWF_NOWAIT) if size else 0
    except (OSError, MemoryError, AttributeError):  # not cached, or the filesystem or Python lacks RWF_NOWAIT
        return None
    return bytes(buffer) if read == size else None
