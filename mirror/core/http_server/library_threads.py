"""Reserves threads for libraries that start their own. These libraries abort the process if a thread cannot be started,
often without a message.

ZeroMQ and gRPC start their threads when the agent starts, so the agent limits its own thread pool to leave enough for
them. libuv starts its threads at the first DNS lookup. That lookup would happen during a pull, when no thread may be
left, so the agent triggers one at startup.
"""

import asyncio
import logging
import os
import threading
from contextlib import suppress
from typing import Final

ZEROMQ: Final = 2
"""The number of threads that ZeroMQ starts."""
LIBUV: Final = 4
"""The number of threads that libuv starts."""
GRPC: Final = 3
"""The fixed number of gRPC's threads. gRPC also starts one thread per processor, but at least 4 and at most 16."""
OTHERS: Final = 4
"""The number of threads for the watchdog and for short-lived work, such as gossip's DNS lookups."""

log = logging.getLogger("mirror.server.library_threads")


def threads_left(wanted: int, *, grpc: bool) -> int:
    """Return how many threads the agent may start for its own work, up to `wanted`.

    `grpc` is whether gRPC will be used. Raises `OSError` if no thread is left.
    """
    reserved = OTHERS + ZEROMQ + LIBUV + (GRPC + min(max(os.cpu_count() or 1, 4), 16) if grpc else 0)
    startable = _count_startable(reserved + wanted)
    if startable == reserved + wanted:
        return wanted
    advice = "raise the limit of tasks (TasksMax= of systemd, podPidsLimit of the kubelet, ulimit -u)"
    if startable <= reserved:
        raise OSError(f"an agent needs {reserved + 1} more threads and can start {startable}: {advice}")
    log.warning("only %d of %d threads can be started: %s", startable, reserved + wanted, advice)
    return startable - reserved


async def start_resolver_threads() -> None:
    """Make libuv start its threads now."""
    # An IP address needs no name server. Without a socket type, uvloop passes it to libuv instead of parsing it.
    await asyncio.get_running_loop().getaddrinfo("127.0.0.1", 0)


def _count_startable(count: int) -> int:
    """Return how many threads can run at once, up to `count`, by starting them."""
    release = threading.Event()
    threads: list[threading.Thread] = []
    with suppress(RuntimeError):
        for _ in range(count):
            thread = threading.Thread(target=release.wait, daemon=True)
            thread.start()
            threads.append(thread)
    release.set()
    for thread in threads:
        thread.join()
    return len(threads)
