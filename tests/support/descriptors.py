"""Finds file descriptors that a test leaves open."""

import os
from contextlib import suppress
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
