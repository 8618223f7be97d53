"""The number of waiting requests is limited. Those for the registry with the most waiters are evicted first."""

import asyncio

import pytest

from mirror.core.errors import UnavailableError
from mirror.core.http_server import waiting_limit as crowd_module
from mirror.core.http_server.waiting_limit import WaitingRequests


async def wait_in(seconds, waiting, crowd, registry):
    limit = asyncio.timeout(seconds)
    with crowd.wait(registry, limit):
        async with limit:
            return await waiting


async def test_the_oldest_request_for_the_registry_with_the_most_waiters_is_evicted() -> None:
    crowd, going_on = WaitingRequests(), asyncio.Event()

    async def wait() -> str:
        await going_on.wait()
        return "answer"

    names = ["good", *["hangs"] * crowd_module.WAITING_MAX, "good"]
    tasks = [asyncio.create_task(wait_in(60, wait(), crowd, name)) for name in names]
    for task in tasks[1:3]:
        with pytest.raises(UnavailableError, match="hangs"):
            await task
    going_on.set()
    assert [await task for task in (tasks[0], *tasks[3:])] == ["answer"] * crowd_module.WAITING_MAX
    assert not crowd._waiting


async def test_a_request_that_times_out_or_is_cancelled_stops_being_counted() -> None:
    crowd = WaitingRequests()
    with pytest.raises(TimeoutError):
        await wait_in(0.01, asyncio.sleep(60), crowd, "slow")
    task = asyncio.create_task(wait_in(60, asyncio.sleep(60), crowd, "slow"))
    await asyncio.sleep(0.01)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    assert not crowd._waiting


async def test_a_request_is_served_while_the_oldest_one_is_timing_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(crowd_module, "WAITING_MAX", 1)
    crowd, closing, closed = WaitingRequests(), asyncio.Event(), asyncio.Event()

    async def hang() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            closing.set()
            await closed.wait()

    oldest = asyncio.create_task(wait_in(0.01, hang(), crowd, "hangs"))
    await closing.wait()
    assert await wait_in(60, asyncio.sleep(0, "answer"), crowd, "hangs") == "answer"
    closed.set()
    with pytest.raises(UnavailableError):
        await oldest
    assert not crowd._waiting
