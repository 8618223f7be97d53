"""Notices that a host drops packets, long before a connection to it times out.

A slow server still accepts connections and acknowledges requests at once, because its kernel does that.
"""

import asyncio
import fcntl
import sys
import termios
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import socket
    from collections.abc import Iterator

DEAD_S: Final = 1.1
"""How long a host may ignore packets before it seems dead. Linux repeats a lost SYN after a second."""


@dataclass(frozen=True, slots=True, eq=False)
class _Wait:
    host: str
    begun_at: float
    connection: socket.socket | None


class DeadHosts:
    """Knows which connections are being opened, and which wait for a response."""

    def __init__(self) -> None:
        self._waits: set[_Wait] = set()

    @contextmanager
    def waiting_for(self, host: str, connection: socket.socket | None) -> Iterator[None]:
        """Record that the block waits for a response on `connection`, or with None for a new connection."""
        wait = _Wait(host, asyncio.get_running_loop().time(), connection)
        self._waits.add(wait)
        try:
            yield
        finally:
            self._waits.remove(wait)

    def __contains__(self, host: str) -> bool:
        """Whether an attempt to connect to a host, or a request to it, has been ignored for `DEAD_S`."""
        begun_by = asyncio.get_running_loop().time() - DEAD_S
        overdue = (each for each in self._waits if each.host == host and each.begun_at <= begun_by)
        return any(each.connection is None or _has_unacknowledged_bytes(each.connection) for each in overdue)


def _has_unacknowledged_bytes(connection: socket.socket) -> bool:
    try:
        return int.from_bytes(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)), sys.byteorder) > 0
    except OSError, ValueError:  # it is closed
        return False
