"""Many calls to containerd run a few at a time."""

import asyncio

import pytest

from mirror.core.errors import UnavailableError
from mirror.stores.containerd.connection import CALLS_MAX, call_each


async def test_calls_run_in_steps_and_a_failure_leaves_none_running():
    running = set()
    counts = []
    results = []

    async def call(number):
        running.add(number)
        counts.append(len(running))
        for _ in range(number):
            await asyncio.sleep(0)
        running.remove(number)
        if number == CALLS_MAX + 1:
            raise UnavailableError("containerd is down")
        return -number

    async def collect():
        async for each in call_each(call, range(1, 3 * CALLS_MAX)):
            results.append(each)  # noqa: PERF401 (those before the failure count)

    with pytest.raises(UnavailableError):
        await collect()
    assert results == [(number, -number) for number in range(1, CALLS_MAX + 1)]
    assert (max(counts), len(counts), running) == (CALLS_MAX, 2 * CALLS_MAX, set())
