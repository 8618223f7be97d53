"""Who asks: the user whose process is at the other end of a connection from this machine, as Linux tells."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from starlette.requests import Request

TABLES: Final = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))


def read_caller(request: Request) -> str:
    """`user 1000`; `somebody` where that cannot be found out. Blocks."""
    client, server = request.scope.get("client"), request.scope.get("server")
    if client and server:
        for table in TABLES:
            with suppress(OSError, IndexError):
                for line in table.read_text().splitlines()[1:]:
                    _, local, remote, _, _, _, _, user, *_ = line.split()
                    if (_port(local), _port(remote)) == (client[1], server[1]):
                        return f"user {user}"
    return "an unknown user"


def _port(address: str) -> int:
    return int(address.rpartition(":")[2], 16)
