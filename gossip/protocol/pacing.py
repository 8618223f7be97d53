"""Decides how long a member collects deltas before its next publication.

While the sets of many owners change, as in a rollout, every member always has something to forward. The pause between
publications then sets the number of messages, so it is made longer. A few owners never cause that, however often their
sets change: they may be waiting for each other's keys.

The longer pauses are random. One update wakes all members at once, so with equal pauses they would publish in step, and
each hop would take a whole pause. With random ones, an update follows the neighbours that happen to publish first, and
arrives in half the time.
"""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import random
    from collections.abc import Hashable, Iterable

OWNERS_MIN: Final = 10
"""The number of owners whose sets must change within `WINDOW_S` for the longer pauses. A full mesh has fewer."""
WINDOW_S: Final = 2.0
LONGER: Final = (2.5, 5.5)
"""The range of a longer pause, in multiples of `Config.coalesce_s`. A key still reaches 1,000 members within 1 s."""


class Pacing:
    """The pace of one member's publications."""

    def __init__(self, coalesce_s: float, rng: random.Random) -> None:
        self._coalesce_s = coalesce_s
        self._rng = rng
        self._published_at: dict[Hashable, float] = {}
        """The last `OWNERS_MIN` owners whose deltas were published, oldest first."""

    def record(self, owners: Iterable[Hashable], now: float) -> None:
        """Record that deltas of these owners were published."""
        for owner in owners:
            self._published_at.pop(owner, None)
            self._published_at[owner] = now
        self._published_at = dict(list(self._published_at.items())[-OWNERS_MIN:])

    def pause_s(self, now: float) -> float:
        """Return the time for which deltas are collected after a publication."""
        if len(self._published_at) < OWNERS_MIN or now - min(self._published_at.values()) > WINDOW_S:
            return self._coalesce_s
        return self._coalesce_s * self._rng.uniform(*LONGER)
