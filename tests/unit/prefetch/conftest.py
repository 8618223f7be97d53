"""A manual clock for the tests of prefetching."""

import pytest

from tests.support.manual_clock import Clock


@pytest.fixture
def clock():
    return Clock()
