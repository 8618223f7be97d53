"""Inspects the process of a running runtime through /proc. This usually needs root, and does not work from a pod."""

import os
import socket
import struct
from pathlib import Path
from typing import Final

CONNECT_S_MAX: Final = 1.0
_CREDENTIALS: Final = struct.Struct("3i")  # struct ucred: process, user, group


def listener(path: Path) -> Path:
    """The directory in /proc of the process that listens at a Unix socket. Raises `OSError`."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(CONNECT_S_MAX)
        connection.connect(str(path))
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    # From a pod, the process ID is 0, and /proc/0 does not exist.
    return Path("/proc", str(_CREDENTIALS.unpack(credentials)[0]))


def environment(process: Path) -> dict[str, str]:
    """The variables that a process was started with. Raises `OSError`."""
    entries = os.fsdecode((process / "environ").read_bytes()).split("\0")
    return {name: value for name, _, value in (entry.partition("=") for entry in entries) if name}
