"""Aligns periodic work to multiples of its period, so that all members do it at the same wall-clock time.

Heartbeats that arrive together wake the receiver once, and waking costs more than handling them. Correctness does not
depend on this: a machine with a wrong clock only causes extra wake-ups.
"""


def next_tick(now: float, period_s: float) -> float:
    """Return the next multiple of `period_s` that is at least half a period after `now`."""
    return now + 1.5 * period_s - (now + period_s / 2) % period_s
