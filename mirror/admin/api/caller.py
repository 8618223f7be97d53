"""Finds the local user who sent a request, from the kernel's tables of TCP connections."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from starlette.requests import Request

TABLES: Final = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))


def read_caller(request: Request) -> str:
    """Describe the sender of a request for a log message, such as `user 1000` or `an unknown user`.

    This function blocks on reading files, so call it in a thread.
    """
    client, server = request.scope.get("client"), request.scope.get("server")
    if client and server:
        for table in TABLES:
            with suppress(OSError, IndexError):
                for line in table.read_text().splitlines()[1:]:
                    _, local, remote, _, _, _, _, user, *_ = line.split()
                    # Find the client's end of the connection, because that socket belongs to the sender.
                    if (_port(local), _port(remote)) == (client[1], server[1]):
                        return f"user {user}"
    return "an unknown user"


def _port(address: str) -> int:
    return int(address.rpartition(":")[2], 16)
