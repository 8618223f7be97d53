"""Logs whom this node does not take for a member, and why: the other one may be an agent with a wrong setting."""

from __future__ import annotations

import logging
import time
from typing import Final

TIMES_MIN: Final = 3
"""An agent that is refused tries again and again. Less can be a member that stopped while it connected."""
REPEAT_S: Final = 300.0
RECENT_S: Final = 60.0
REASONS_MAX: Final = 100
"""More are counted only (`skvaller_gossip_refused_connections_total`)."""

log = logging.getLogger("mirror.cluster.refusals")


class Refusals:
    """The reasons so far, in words, each with how often it came, when it was logged and when it came last."""

    def __init__(self) -> None:
        self._seen: dict[str, tuple[int, float, float]] = {}

    def recent(self) -> list[str]:
        """The reasons that still come."""
        now = time.monotonic()
        return [each for each, (times, _, at) in self._seen.items() if times >= TIMES_MIN and now - at < RECENT_S]

    def note(self, reason: str) -> None:
        """Somebody was refused."""
        if reason not in self._seen and len(self._seen) >= REASONS_MAX:
            return
        now = time.monotonic()
        times, told_at, _ = self._seen.get(reason, (0, now - REPEAT_S, now))
        times += 1
        if times >= TIMES_MIN and now - told_at >= REPEAT_S:
            log.warning("refused as a member: %s (%d times so far)", reason, times)
            told_at = now
        self._seen[reason] = times, told_at, now
