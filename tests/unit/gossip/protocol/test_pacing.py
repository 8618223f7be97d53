"""Only the changes of many owners lengthen the pause between publications."""

import random

from gossip.protocol.pacing import OWNERS_MIN, WINDOW_S, Pacing
from gossip.state import overlay


def pauses(owners: int, every_s: float) -> list[float]:
    pacing, found = Pacing(0.1, random.Random(1)), []
    for number in range(100):
        pacing.record([number % owners], number * every_s)
        found.append(pacing.pause_s(number * every_s))
    return found


def test_a_few_busy_owners_and_many_quiet_ones_keep_the_short_pause():
    assert set(pauses(OWNERS_MIN - 1, every_s=0.01)) == set(pauses(1000, every_s=0.5)) == {0.1}
    assert not overlay.mesh(OWNERS_MIN)


def test_many_busy_owners_get_longer_pauses_that_differ():
    longer = pauses(1000, every_s=0.1)[OWNERS_MIN:]
    assert 0.25 <= min(longer) < 0.3
    assert 0.5 < max(longer) <= 0.55


def test_the_short_pause_returns_after_a_rollout():
    pacing = Pacing(0.1, random.Random(1))
    pacing.record(range(1000), 0.0)
    pacing.record([999], WINDOW_S + 0.1)
    assert pacing.pause_s(WINDOW_S + 0.1) == 0.1
    assert len(pacing._published_at) == OWNERS_MIN
