"""When those that look at something now and then do so: together, since to wake costs more than to look.

Heartbeats go out, and come from the other nodes, at these moments as well.
"""

from __future__ import annotations

import time

from gossip.protocol.ticks import next_tick


def to_tick(period_s: float) -> float:
    """The seconds until a multiple of a period on the wall clock: the period itself for who slept until one."""
    now = time.time()
    return next_tick(now, period_s) - now
