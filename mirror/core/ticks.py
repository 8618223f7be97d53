"""Aligns periodic tasks to the wall clock, so that they wake up together. Waking costs more than a typical check.

Gossip's heartbeats are sent, and arrive from other nodes, at the same moments.
"""

from __future__ import annotations

import time

from gossip.protocol.ticks import next_tick


def to_tick(period_s: float) -> float:
    """Return the seconds until the next multiple of `period_s` on the wall clock. Just after one, that is a period."""
    now = time.time()
    return next_tick(now, period_s) - now
