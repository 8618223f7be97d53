"""Loopback ports for servers that tests start. Nothing else takes such a port before its server binds it.

They are below the ephemeral range, so the kernel gives them to no other socket. Each test process has its own blocks.
"""

import socket
import threading
from collections import deque
from functools import cache

PORTS = range(20000, 29900)
BLOCK_PORTS = 100

_recent = deque(maxlen=200)
"""Ports that were returned last. Their servers may not listen yet."""
_choosing = threading.Lock()


def free_ports(count: int) -> list[int]:
    """Ports that nobody uses now."""
    found = []
    with _choosing:
        for port in PORTS:
            if port in _recent or not _reserve(port // BLOCK_PORTS):
                continue
            with socket.socket() as probe:
                try:
                    probe.bind(("127.0.0.1", port))
                except OSError:
                    continue
            found.append(port)
            if len(found) == count:
                _recent.extend(found)
                return found
    raise AssertionError("no free ports")


def free_port() -> int:
    """A port that nobody uses now."""
    return free_ports(1)[0]


@cache
def _reserve(block: int) -> bool:
    """Whether this process has a block of ports to itself. The kernel frees the lock when the process ends."""
    with socket.socket(socket.AF_UNIX) as lock:
        try:
            lock.bind(f"\0skvaller-test-ports-{block}")
        except OSError:
            return False
        lock.detach()
    return True
