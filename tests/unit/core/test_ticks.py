"""Periodic tasks wake up at the same moments."""

import pytest

from mirror.core import ticks
from mirror.core.ticks import to_tick


@pytest.mark.parametrize("late_s", [-0.001, 0.0, 0.003, 0.2])
def test_a_task_that_wakes_slightly_early_or_late_sleeps_until_the_next_tick(
    late_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 1000 + late_s
    monkeypatch.setattr(ticks.time, "time", lambda: now)
    assert now + to_tick(1.0) == pytest.approx(1001)
    assert now + to_tick(2.0) == pytest.approx(1002), "longer periods share the same ticks"


def test_the_first_pause_is_at_least_half_a_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ticks.time, "time", lambda: 1000.6)
    assert to_tick(1.0) == pytest.approx(1.4)
