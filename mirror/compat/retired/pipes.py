"""A pool of pipes for splice(2), which needs a pipe to move bytes between two sockets.

Creating and enlarging a pipe costs more than relaying a small object, so idle pipes are reused. The pool is bounded
because the kernel shrinks new pipes once a user's pipes exceed fs.pipe-user-pages-soft (64 MiB by default).

The agent no longer uses this module. It remains for programs that were written against an earlier release.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from dataclasses import dataclass
from typing import Final

PIPE_BYTES: Final = 256 * 1024
"""The capacity of an ordinary pipe."""
LARGE_PIPE_BYTES: Final = 1024 * 1024
"""The capacity of a large pipe."""
LARGE_MAX: Final = 4
"""The number of pipes in use below which a new pipe is made large.

A large pipe saves a quarter of a relay's CPU time, but the kernel's default limit allows a user only 64 of them.
"""
PIPES_MAX: Final = 256
"""The maximum number of pipes in use."""
IDLE_MAX: Final = 16
"""The maximum number of idle pipes that are kept for reuse."""


@dataclass(frozen=True, slots=True)
class Pipe:
    """The two non-blocking ends of a pipe."""

    read_end: int
    write_end: int

    def close(self) -> None:
        """Close both ends, which discards any bytes in the pipe."""
        os.close(self.read_end)
        os.close(self.write_end)


class PipePool:
    """Hands out at most `PIPES_MAX` pipes, and keeps up to `IDLE_MAX` idle ones for reuse."""

    def __init__(self) -> None:
        self._idle: list[Pipe] = []
        self._used = 0

    def take(self) -> Pipe | None:
        """Return an empty pipe, or None if none is available."""
        if self._used >= PIPES_MAX:
            return None
        try:
            pipe = self._idle.pop() if self._idle else _make(large=self._used < LARGE_MAX)
        except OSError:  # the process has no descriptor left
            return None
        self._used += 1
        return pipe

    def give_back(self, pipe: Pipe, *, empty: bool) -> None:
        """Return a pipe to the pool. A pipe that still holds bytes cannot be reused and is closed."""
        self._used -= 1
        if empty and len(self._idle) < IDLE_MAX:
            self._idle.append(pipe)
        else:
            pipe.close()

    def close(self) -> None:
        """Close the idle pipes."""
        while self._idle:
            self._idle.pop().close()


def _make(*, large: bool) -> Pipe:
    pipe = Pipe(*os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC))
    with contextlib.suppress(PermissionError):  # at the user's limit a small pipe works too, only slower
        fcntl.fcntl(pipe.write_end, fcntl.F_SETPIPE_SZ, LARGE_PIPE_BYTES if large else PIPE_BYTES)
    return pipe
