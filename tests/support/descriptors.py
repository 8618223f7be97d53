"""Finds file descriptors that a test leaves open, and limits how many it can open."""

import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


def open_descriptors():
    """Return this process's descriptors, each with its file. Compare two results with `<=`.

    A count would not do, because the threads and the garbage of earlier tests close their descriptors at any time.
    """
    found = set()
    for entry in list(Path("/proc/self/fd").iterdir()):
        with suppress(OSError):
            found.add((entry.name, os.fstat(int(entry.name)).st_ino))
    return found


@contextmanager
def limited_to(descriptors: int) -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
