"""The limited waits of an agent's startup."""

import asyncio

import pytest

from mirror.app.lifecycle import at_most


@pytest.mark.parametrize("iterations", range(4))
async def test_a_cancellation_that_arrives_with_the_awaited_event_is_not_lost(iterations: int) -> None:
    happened, is_waiting = asyncio.Event(), asyncio.Event()

    async def wait() -> None:
        is_waiting.set()
        await happened.wait()

    async def start() -> None:
        await at_most(3600, wait())
        await asyncio.sleep(0)

    starting = asyncio.create_task(start())
    await is_waiting.wait()
    happened.set()
    for _ in range(iterations):
        await asyncio.sleep(0)
    was_running = starting.cancel()
    await asyncio.wait([starting])
    assert starting.cancelled() == was_running


async def test_a_wait_that_takes_too_long_is_cancelled_without_an_error() -> None:
    never = asyncio.get_running_loop().create_future()
    await at_most(0, never)
    assert never.cancelled()
