"""A manual clock for the tests of prefetching."""

from __future__ import annotations

import pytest

from tests.support.manual_clock import Clock


@pytest.fixture
def clock():
    return Clock()
