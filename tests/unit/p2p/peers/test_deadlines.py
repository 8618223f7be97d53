"""A deadline for a peer is on time on an idle agent, and later on one that lags."""

import asyncio

import pytest

from mirror.p2p.peers.deadlines import Deadlines
from mirror.p2p.peers.health import TIMING, Health
from tests.support.herds import paths_of
from tests.support.simulated_time import run
from tests.unit.p2p.peers.starvation import starve


async def expiry_s(deadlines, seconds):
    began = asyncio.get_running_loop().time()
    with pytest.raises(TimeoutError):
        async with deadlines.timeout(seconds):
            await asyncio.Event().wait()
    return asyncio.get_running_loop().time() - began


def test_an_idle_agent_keeps_the_deadline_and_then_sets_no_more_timers():
    async def scene():
        deadlines = Deadlines(Health())
        assert await expiry_s(deadlines, 0.5) == pytest.approx(0.5)
        await asyncio.sleep(1)
        assert not [timer for timer in asyncio.get_running_loop()._scheduled if not timer.cancelled()]

    run(scene())


def test_a_starved_agent_waits_longer_but_not_for_ever():
    async def scene():
        starve()
        assert await expiry_s(Deadlines(Health()), 0.5) == pytest.approx(0.5 + TIMING.allowance_s_max, abs=1.5)

    run(scene())


def test_one_stall_that_outlasts_a_deadline_does_not_expire_it():
    async def scene():
        loop = asyncio.get_running_loop()
        async with Deadlines(Health()).timeout(TIMING.lag_poll_s / 2) as deadline:
            loop.jump(1.0)
            await asyncio.sleep(0.5)
            assert loop.time() > deadline.seconds

    run(scene())


@pytest.mark.parametrize(("starved", "is_down"), [(False, True), (True, False)])
def test_a_peer_that_takes_seconds_is_down_only_for_an_agent_that_keeps_up(starved, is_down):
    async def scene():
        paths = paths_of(lambda _name, _size, _connect_s: asyncio.sleep(3.0))
        if starved:
            starve()
        paths.look(["busy"])
        await asyncio.sleep(2.5)
        assert bool(paths.closed()) == is_down
        await paths.aclose()

    run(scene())
