"""Rejected gossip connections are logged, but not on every attempt."""

import pytest

from mirror.p2p.cluster import rejection_log as refusals
from mirror.p2p.cluster.rejection_log import REASONS_MAX, REPEAT_S, TIMES_MIN, RejectionLog


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [1000.0]
    monkeypatch.setattr(refusals.time, "monotonic", lambda: now[0])
    return now


def test_a_repeated_rejection_is_logged_once_per_interval(clock: list[float], caplog: pytest.LogCaptureFixture) -> None:
    refused = RejectionLog()
    for _ in range(TIMES_MIN - 1):
        refused.note("a: another secret")
    assert (caplog.messages, refused.recent()) == ([], [])
    for _ in range(100):
        refused.note("a: another secret")
    assert len(caplog.messages) == 1
    assert "a: another secret" in caplog.messages[0]
    assert refused.recent() == ["a: another secret"]
    clock[0] += REPEAT_S
    assert refused.recent() == []
    refused.note("a: another secret")
    assert len(caplog.messages) == 2


@pytest.mark.usefixtures("clock")
def test_the_number_of_tracked_reasons_is_limited() -> None:
    refused = RejectionLog()
    for _ in range(TIMES_MIN):
        for number in range(10 * REASONS_MAX):
            refused.note(f"10.0.0.{number}")
    assert len(refused.recent()) == REASONS_MAX
