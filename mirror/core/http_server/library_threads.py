"""Threads that libraries start themselves. One that cannot have them ends the process, often without a word.

ZeroMQ and gRPC start theirs with the agent, so it takes no more for itself than leaves them enough. libuv starts its
own at the first look-up of a host name. That would be at a pull, when there may be none left, so one is made early.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from contextlib import suppress
from typing import Final

ZEROMQ: Final = 2
LIBUV: Final = 4
GRPC: Final = 3
"""Beside one for each processor, of which it counts at least 4 and at most 16."""
OTHERS: Final = 4
"""The watchdog, and some for a moment, such as for a look-up of gossip."""

log = logging.getLogger("mirror.server.library_threads")


def threads_left(wanted: int, *, grpc: bool) -> int:
    """How many threads the agent may start for its own work, up to `wanted`; `grpc` says whether it will be used.

    Raises `OSError` when there is none.
    """
    others = OTHERS + ZEROMQ + LIBUV + (GRPC + min(max(os.cpu_count() or 1, 4), 16) if grpc else 0)
    found = _try(others + wanted)
    if found == others + wanted:
        return wanted
    advice = "raise the limit of tasks (TasksMax= of systemd, podPidsLimit of the kubelet, ulimit -u)"
    if found <= others:
        raise OSError(f"an agent needs {others + 1} more threads and can start {found}: {advice}")
    log.warning("only %d of %d threads can be had: %s", found, others + wanted, advice)
    return found - others


async def start_look_ups() -> None:
    """Have libuv start its threads."""
    # An address needs no name server. Without a type of socket uvloop does not read it itself.
    await asyncio.get_running_loop().getaddrinfo("127.0.0.1", 0)


def _try(count: int) -> int:
    """How many threads can run at the same time, up to `count`."""
    tried = threading.Event()
    threads: list[threading.Thread] = []
    with suppress(RuntimeError):
        for _ in range(count):
            thread = threading.Thread(target=tried.wait, daemon=True)
            thread.start()
            threads.append(thread)
    tried.set()
    for thread in threads:
        thread.join()
    return len(threads)
