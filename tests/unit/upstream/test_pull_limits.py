"""When a registry's headers say that half of its pull limit is used."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mirror.upstream.pull_limits import WINDOW_S, WINDOW_S_MAX, PullLimits

HEADERS = st.text() | st.text("019²;w=, -")


@pytest.mark.parametrize(
    ("limit", "remaining", "lasts_s"),
    [
        ("100;w=3600", "51;w=3600", 0),
        ("100;w=3600", "50;w=3600", 3600),
        ("100", "0", WINDOW_S),
        ("100;w=99999999", "0", WINDOW_S_MAX),
        ("0", "0", 0),
        ("100", "-1", 0),
        ("", "", 0),
    ],
)
def test_the_latest_response_applies_until_its_window_has_passed(limit, remaining, lasts_s):
    now = 0
    limits = PullLimits(lambda: now)
    limits.record("hub.test", "10", "1")
    limits.record("hub.test", limit, remaining)
    now = max(0, lasts_s - 1)
    assert limits.is_half_used("hub.test") == bool(lasts_s)
    assert not limits.is_half_used("other.test")
    now = lasts_s
    assert not limits.is_half_used("hub.test")


@given(HEADERS, HEADERS)
def test_no_headers_stop_the_copies_for_ever(limit, remaining):
    now = 0
    limits = PullLimits(lambda: now)
    limits.record("hub.test", limit, remaining)
    now = WINDOW_S_MAX
    assert not limits.is_half_used("hub.test")
