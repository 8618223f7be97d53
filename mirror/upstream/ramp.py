"""Decides how many connections a download uses. This module has no clock and does no I/O.

A download starts with one connection, and doubles the number as a *trial*. It keeps the new connections if the node as
a whole then receives more, from registries and peers together. Its own rate would mislead: on a full link, more
connections only take bandwidth from the other layers. After a failed trial it goes back, and waits longer each time
before the next one.

Ranges can also be slower than one stream, for example if the server throttles some connections. `Speeds` detects that.
"""

from __future__ import annotations

from collections import deque
from statistics import median
from typing import Final, NamedTuple

CONNECTIONS_MAX: Final = 16
"""The default of the setting `registry_connections`."""
SAMPLE_S: Final = 0.2
SAMPLE_BYTES: Final = 512 * 1024
"""A rate is measured over at least this time, two requests' latency, and this many bytes on each connection."""
TRIAL_SAMPLES: Final = 4
"""How many samples new connections get to show a gain. They first need a handshake and TCP's slow start."""
GAIN_MIN: Final = 0.3
"""A new connection has to add this share of what an old one carried."""
BLOCKED_SHARE_MAX: Final = 0.5
"""A download that waits for its reader for a larger share of the time gets no further connections."""
LEFT_S_MIN: Final = 1.5
"""A stream that will end sooner is not split. Closing it loses the bytes in flight, which are those of one
round trip.
"""
PAUSE_S: Final = 2.0
PAUSE_FACTOR: Final = 4
"""The pause after the first failed trial or range, and how much longer each further one is."""
STREAM_PAUSE_S: Final = 8.0
"""The shortest pause after a second connection has added nothing, because each such trial loses bytes in flight."""

LAG_FACTOR: Final = 4
LAG_S: Final = 1.0
LAG_LATENCIES: Final = 4
"""A range lags if it is `LAG_FACTOR` times slower than recent ranges. It first gets `LAG_S` plus `LAG_LATENCIES` times
the server's latency, for a handshake and TCP's slow start."""
RECENT_RANGES: Final = 5
SLOWER_SHARE: Final = 0.75
SLOWER_S: Final = 1.0
SLOWER_PERIODS: Final = 2
"""Ranges have failed if they stay below this share of one stream's rate for `SLOWER_PERIODS` periods of `SLOWER_S`. One
period is not enough, because a single range that lags can spoil it."""


class Progress(NamedTuple):
    """Running totals: the bytes of this download and of all on the node, and the time spent waiting for the reader."""

    now: float
    own_bytes: int
    node_bytes: int
    blocked_s: float

    def since(self, start: Progress) -> Progress:
        """Return how much each total has grown since `start`."""
        return Progress(*(now - then for now, then in zip(self, start, strict=True)))  # type: ignore[arg-type]


class _Before(NamedTuple):
    connections: int
    rate: float
    node_rate: float


class Ramp:
    """`connections` is the number to use now. `rate` is that of the last sample, in bytes per second.

    `speeds` compares the ranges with the stream that they replace. Until the first trial, it finds nothing slow.
    """

    def __init__(self, connections_max: int, start: Progress) -> None:
        self.connections = 1
        self.rate = 0.0
        self.speeds = Speeds(0.0, 0.0, start)
        self._connections_max = connections_max
        self._sample_start = start
        self._before: _Before | None = None  # set during a trial
        self._samples_left = 0
        self._paused_until = start.now
        self._pause_s = PAUSE_S

    def is_due(self, now: float, own_bytes: int, latency_s: float) -> bool:
        """Whether it is time for the next sample. `latency_s` is how long the server takes to start a response."""
        start = self._sample_start
        has_bytes = own_bytes - start.own_bytes >= SAMPLE_BYTES * self.connections
        return has_bytes and now - start.now >= max(SAMPLE_S, 2 * latency_s)

    def sample(self, progress: Progress, left_bytes: int) -> None:
        """Measure the rate since the last sample, and start or end a trial."""
        seconds, own_bytes, node_bytes, blocked_s = progress.since(self._sample_start)
        is_first = not self.rate  # it includes the slow start, or the burst that a rate limiter allows
        self._sample_start, self.rate, node_rate = progress, own_bytes / seconds, node_bytes / seconds
        if self._before is not None:
            self._judge(self._before, node_rate, progress.now)
        if is_first or self._before is not None or progress.now < self._paused_until:
            return
        is_reader_slow = blocked_s > seconds * BLOCKED_SHARE_MAX
        ends_soon = self.connections == 1 and left_bytes < self.rate * LEFT_S_MIN
        if self.connections < self._connections_max and not (is_reader_slow or ends_soon):
            if self.connections == 1:
                self.speeds = Speeds(self.rate, node_rate, progress)
            self._before, self._samples_left = _Before(self.connections, self.rate, node_rate), TRIAL_SAMPLES
            self.connections = min(2 * self.connections, self._connections_max)

    def back_off(self, now: float, connections: int = 1) -> None:
        """Use fewer connections for a while."""
        self.connections, self._before = connections, None
        self._paused_until = now + self._pause_s
        self._pause_s *= PAUSE_FACTOR

    def return_to_stream(self, now: float) -> None:
        """Use one connection for at least `STREAM_PAUSE_S`, because more have not helped."""
        self._pause_s = max(self._pause_s, STREAM_PAUSE_S)
        self.back_off(now)

    def _judge(self, before: _Before, node_rate: float, now: float) -> None:
        ideal_gain = before.rate * (self.connections / before.connections - 1)
        self._samples_left -= 1
        if min(node_rate - before.node_rate, self.rate - before.rate) >= GAIN_MIN * ideal_gain:
            self._before = None
        elif not self._samples_left and before.connections == 1:
            self.return_to_stream(now)
        elif not self._samples_left:
            self.back_off(now, before.connections)


class Speeds:
    """Detects slow ranges. `rate` and `node_rate` are what the download and the node received with one stream."""

    def __init__(self, rate: float, node_rate: float, start: Progress) -> None:
        self._rate, self._node_rate = rate, node_rate
        self._range_rates = deque([rate], RECENT_RANGES)
        self._period_start = start
        self._slow_periods = 0

    def record_range(self, size: int, seconds: float) -> None:
        """Record a request for a range that was completed."""
        if seconds > 0:
            self._range_rates.append(size / seconds)

    def lags(self, size: int, seconds: float, latency_s: float) -> bool:
        """Whether a request that has received `size` bytes in `seconds` is far slower than recent ones."""
        had_time = seconds >= LAG_S + LAG_LATENCIES * latency_s
        return had_time and size * LAG_FACTOR < median(self._range_rates) * seconds

    def is_slower_than_stream(self, progress: Progress) -> bool:
        """Measure the ranges together, and return whether one stream was faster.

        They are not at fault if other downloads have taken the link, or if the reader is slow. A period without any
        bytes is ignored: open connections outlast a loss of the uplink, and a new stream might not.
        """
        seconds, own_bytes, node_bytes, blocked_s = progress.since(self._period_start)
        if seconds >= SLOWER_S:
            allowed_s = SLOWER_SHARE * seconds
            is_slow = own_bytes < self._rate * allowed_s and node_bytes < self._node_rate * allowed_s
            is_reader_slow = blocked_s > seconds * BLOCKED_SHARE_MAX
            if own_bytes:
                self._slow_periods = self._slow_periods + 1 if is_slow and not is_reader_slow else 0
            self._period_start = progress
        return self._slow_periods >= SLOWER_PERIODS
