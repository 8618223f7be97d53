"""Decides how much memory the ranges of large downloads get. This module has no clock and does no I/O.

A range holds its memory from its request until it has been read. With little memory the ranges are short, and the
connections to a distant server spend most of their time waiting for first bytes. More memory shortens only that wait.
It gains nothing if the server is near, or if the reader or the CPU limits the download.
"""

from collections import deque
from math import inf
from typing import Final, NamedTuple

RANGE_LATENCIES: Final = 4
"""A range should take at least this many times the server's latency, so that little time goes into requests."""
DISTANT_S: Final = 0.05
"""The latency from which a download may need extra memory. Below it, ranges are about as fast as containerd anyway."""
RECENT_LATENCIES: Final = 8
"""The number of recent requests whose lowest latency counts as the server's. The others may include a handshake."""
RECENT_SAMPLES: Final = 3
"""The number of samples over which rates are measured, because ranges reach the reader in bursts."""
CAPACITY_LATENCIES: Final = 2
"""Memory for this many latencies at the node's capacity keeps the node busy: one half is awaited, and one is read."""
EXTRA_BYTES_MAX: Final = 80 * 1024 * 1024
"""The most that the memory for all ranges grows. At a latency of 100 ms, they then reach about 650 MB/s."""
HEADROOM_BYTES_MIN: Final = 144 * 1024 * 1024
"""The part of the container's free memory that ranges never grow into. Pulls that start later may need it."""


class Work(NamedTuple):
    """A download's running totals at the time `now`.

    - `delivered_bytes` were passed to the download's reader, and `blocked_s` is the time spent waiting for that reader.
    - `busy_s` is the time for which the event loop has run or waited for a core.
    """

    now: float
    delivered_bytes: int
    blocked_s: float
    busy_s: float


class Demand:
    """Tracks the memory that one download can use (`wanted_bytes`)."""

    def __init__(self, start: Work) -> None:
        self.wanted_bytes = 0
        self._latencies_s: deque[float] = deque(maxlen=RECENT_LATENCIES)
        self._work = deque([start], RECENT_SAMPLES)

    def record_latency(self, seconds: float) -> None:
        """Record how long a range took to begin."""
        self._latencies_s.append(seconds)

    def sample(self, work: Work) -> None:
        """Follow the rate of delivery, up to the node's *capacity*: the rate that the reader and the CPU could take."""
        seconds, size, blocked_s, busy_s = (now - then for now, then in zip(work, self._work[0], strict=True))
        if not seconds:  # the event loop's clock counts whole milliseconds
            return
        self._work.append(work)
        capacity = size / work_s if (work_s := max(blocked_s, busy_s)) > 0 else inf
        latency_s = min(self._latencies_s, default=0.0)
        wanted_bytes = latency_s * min(RANGE_LATENCIES * size / seconds, CAPACITY_LATENCIES * capacity)
        self.wanted_bytes = int(wanted_bytes) if latency_s >= DISTANT_S else 0


def extra_bytes_max(headroom_bytes: float) -> int:
    """Return how far the memory for ranges may grow if the agent is `headroom_bytes` below its memory limit.

    Each byte counts twice, because the container may be charged for it both in the heap and in a socket's buffer.
    """
    return int(max(0, min(EXTRA_BYTES_MAX, (headroom_bytes - HEADROOM_BYTES_MIN) / 2)))
