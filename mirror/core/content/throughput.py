"""Reads the kernel's byte counts for a connection. Spliced bytes never pass through Python, so only the kernel can
count them.
"""

import fcntl
import socket
import struct
import sys
import termios
from typing import Final

FLOOR_BYTES_S: Final = 256_000
"""The rate, in bytes per second, below which a registry is reported as slow."""
_BYTES_RECEIVED_AT: Final = 128
"""The offset of `tcpi_bytes_received` in TCP_INFO (Linux 4.1)."""


def received_on(connection: socket.socket) -> int | None:
    """How many bytes have arrived since the connection was opened; None if the kernel does not report it."""
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RECEIVED_AT + 8)
        (received,) = struct.unpack_from("=Q", info, _BYTES_RECEIVED_AT)
    except OSError, struct.error:
        return None
    return int(received)


def unread_on(connection: socket.socket) -> int:
    """How many bytes have arrived but have not been read yet; 0 if the connection is closed."""
    try:
        return int.from_bytes(fcntl.ioctl(connection, termios.FIONREAD, bytes(4)), sys.byteorder)
    except OSError, ValueError:
        return 0
