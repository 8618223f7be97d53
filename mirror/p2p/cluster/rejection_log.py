"""Logs why this node rejects gossip connections, because the other side may be a misconfigured agent."""

import logging
import time
from typing import Final

TIMES_MIN: Final = 3
"""The number of rejections with the same reason before that reason is logged. A misconfigured agent keeps retrying,
while a single failure can come from a member that stopped in the middle of connecting.
"""
REPEAT_S: Final = 300.0
"""The minimum time between two log messages for the same reason."""
RECENT_S: Final = 60.0
"""How long after its last occurrence a reason still counts as recent."""
REASONS_MAX: Final = 100
"""The maximum number of different reasons that are tracked. Rejections for further reasons are not logged, but they
still count in gossip's metrics, such as `skvaller_gossip_refused_connections_total`.
"""

log = logging.getLogger("mirror.cluster.refusals")


class RejectionLog:
    """Tracks each reason for a rejection: how often it occurred, when it was logged, and when it last occurred."""

    def __init__(self) -> None:
        self._seen: dict[str, tuple[int, float, float]] = {}

    def recent(self) -> list[str]:
        """Return the reasons that occurred at least `TIMES_MIN` times, and at least once in the last `RECENT_S`."""
        now = time.monotonic()
        return [each for each, (times, _, at) in self._seen.items() if times >= TIMES_MIN and now - at < RECENT_S]

    def note(self, reason: str) -> None:
        """Record a rejection. Each reason is logged at most once per `REPEAT_S`."""
        if reason not in self._seen and len(self._seen) >= REASONS_MAX:
            return
        now = time.monotonic()
        times, logged_at, _ = self._seen.get(reason, (0, now - REPEAT_S, now))
        times += 1
        if times >= TIMES_MIN and now - logged_at >= REPEAT_S:
            log.warning("refused as a member: %s (%d times so far)", reason, times)
            logged_at = now
        self._seen[reason] = times, logged_at, now
