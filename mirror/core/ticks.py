"""Aligns periodic tasks to the wall clock, so that they all run in one wake-up of the process.

Waking up costs more CPU time than a typical periodic check. Gossip's heartbeats are aligned in the same way, so they
are sent, and arrive from other nodes, at the same moments.
"""

import time

from gossip.protocol.ticks import next_tick


def to_tick(period_s: float) -> float:
    """Return how many seconds to sleep in order to wake at a multiple of `period_s` on the wall clock.

    A multiple that is less than half a period away is skipped, so the result is between 0.5 and 1.5 periods.
    """
    now = time.time()
    return next_tick(now, period_s) - now
