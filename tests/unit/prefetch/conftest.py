"""A manual clock for the tests of prefetching."""

from __future__ import annotations

import pytest


class Clock:
    now = 100.0

    def __call__(self):
        return self.now


@pytest.fixture
def clock():
    return Clock()
