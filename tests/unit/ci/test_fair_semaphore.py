"""The order in which waiting clients run."""

import asyncio
import random
from collections import Counter

import pytest

from mirror.ci.fair_semaphore import CLIENT, FairSemaphore
from tests.support.simulated_time import run


def start_times(requests: list[tuple[str, object]]) -> list[int]:
    """When each (client, key) starts, if one turn runs at a time and takes a second."""

    async def scene() -> list[int]:
        turns, clock = FairSemaphore(1, 1), asyncio.get_running_loop().time
        began = clock()

        async def work(client: str, key: object) -> int:
            CLIENT.set(client)
            async with turns.take(key):
                return await asyncio.sleep(1, round(clock() - began))

        return await asyncio.gather(*(work(*each) for each in requests))

    return run(scene())


def test_a_client_does_not_wait_behind_anothers_queue() -> None:
    assert start_times([("flood", None)] * 5 + [("other", None)] * 2) == [0, 1, 3, 5, 6, 2, 4]


def test_a_shared_turn_starts_when_the_first_of_its_clients_is_next() -> None:
    assert start_times([*(("flood", key) for key in "abcde"), ("other", "e"), ("other", "a")]) == [0, 1, 3, 4, 2, 2, 0]


@pytest.mark.parametrize("seed", range(5))
def test_the_limits_hold_and_no_turn_is_lost_when_callers_give_up(seed: int) -> None:
    async def scene() -> None:
        rng, turns, running, seen = random.Random(seed), FairSemaphore(3, 2), Counter(), set()

        async def work(client: str, patience_s: float) -> None:
            CLIENT.set(client)
            async with asyncio.timeout(patience_s), turns.take():
                running[client] += 1
                seen.add((running.total(), running[client]))
                try:
                    await asyncio.sleep(1)
                finally:
                    running[client] -= 1

        await asyncio.gather(*(work(rng.choice("aaabc"), rng.randrange(20)) for _ in range(99)), return_exceptions=True)
        await asyncio.gather(*(work(client, 1.5) for client in "aab"))
        assert list(map(max, zip(*seen, strict=True))) == [3, 2]

    run(scene())
