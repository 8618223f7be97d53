"""Detects a program that holds the agent's client port and never answers.

A runtime falls back to the registry when the mirror refuses the connection or sends an error. But if the mirror accepts
the connection and never answers, the pull hangs for minutes. So `skvaller configure` does not point a runtime at such a
port.
"""

import socket
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

ANSWER_S_MAX: Final = 10.0
"""How long to wait for an answer before the port counts as unresponsive.

An agent answers sooner, even while it starts on a busy node. A stalled agent usually closes its port after three
seconds (`mirror.core.http_server.watchdog`).
"""


def is_silent(url: str) -> bool:
    """Whether a request to an http URL on loopback gets neither an answer nor an error. Others are not contacted."""
    try:
        parts = urlsplit(url)
        if parts.scheme != "http" or not (
            parts.hostname == "localhost" or ip_address(parts.hostname or "").is_loopback
        ):
            return False
        with socket.create_connection((parts.hostname, parts.port or 80), ANSWER_S_MAX) as connection:
            connection.sendall(f"GET /livez HTTP/1.1\r\nHost: {parts.netloc}\r\nConnection: close\r\n\r\n".encode())
            connection.recv(4096)
    except (OSError, ValueError) as error:
        return isinstance(error, TimeoutError)
    return False
