"""Hands out loopback ports for test servers, which nothing else takes before the server binds them.

The ports are below the ephemeral range, so the kernel assigns them to no other socket. Each test process reserves its
own blocks of ports.
"""

import socket
import threading
from collections import deque
from functools import cache

PORTS = range(20000, 29900)
BLOCK_PORTS = 100

_recent = deque(maxlen=200)
"""The most recently returned ports. Their servers may not be listening yet."""
_choosing = threading.Lock()


def free_ports(count: int) -> list[int]:
    """Return `count` unused ports."""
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
    """Return one unused port."""
    return free_ports(1)[0]


@cache
def _reserve(block: int) -> bool:
    """Try to reserve a block of ports for this process. The kernel frees the lock when the process ends."""
    with socket.socket(socket.AF_UNIX) as lock:
        try:
            lock.bind(f"\0skvaller-test-ports-{block}")
        except OSError:
            return False
        lock.detach()
    return True
