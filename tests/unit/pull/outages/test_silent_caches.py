"""A cache in front of a registry is slow, hangs or is gone, in simulated time."""

import asyncio

import pytest

from mirror.upstream.hangs import HANG_S, HUNG_WAIT_S
from mirror.upstream.sender import CONNECT_TIMEOUT_S
from tests.unit.pull.moving_tag import NEW, OLD
from tests.unit.pull.outages.certificate_errors import EXPIRED, UNKNOWN_CA
from tests.unit.pull.outages.world import BEARER, FOREVER, LEFT, World, play

CACHE = ("cache", "cached digest", "ping")


@pytest.mark.parametrize("late_s", [2.0, 12.0, 45.0])
def test_a_slow_cache_resolves_every_tag_and_the_registry_is_not_asked(late_s) -> None:
    async def scene(world: World) -> None:
        world.fails(late_s, *CACHE)
        assert [await world.pull() for _ in range(3)] == [NEW] * 3
        assert world.requests["tag"] == 0

    play(scene, has_cache=True, challenge="")


@pytest.mark.parametrize("challenge", [BEARER, ""])
def test_a_dead_cache_before_a_working_registry_adds_less_than_two_seconds_to_each_pull(challenge) -> None:
    async def scene(world: World) -> None:
        world.fails("dropped", *CACHE)
        for _ in range(3):
            assert await world.pull() == LEFT
            assert world.took_s < 2
        world.fails(2.0, *CACHE)
        await asyncio.sleep(CONNECT_TIMEOUT_S)
        world.requests.clear()
        assert (await world.pull(), world.requests["tag"]) == (NEW, 0)

    play(scene, has_cache=True, challenge=challenge)


@pytest.mark.parametrize("registry", [None, 45.0])
def test_a_hung_cache_before_a_working_registry_is_left_to_the_runtime(registry) -> None:
    async def scene(world: World) -> None:
        world.trouble = lambda kind: FOREVER if kind in CACHE else registry
        assert [await world.pull() for _ in range(3)] == [LEFT] * 3

    play(scene, has_cache=True)


@pytest.mark.parametrize("registry", ["refused", "dropped", 503])
@pytest.mark.parametrize(("cache", "first_s", "later_s"), [(FOREVER, HANG_S, HUNG_WAIT_S), ("dropped", 22, 2)])
def test_a_silent_cache_before_a_failing_registry_is_an_outage(cache, first_s, later_s, registry) -> None:
    async def scene(world: World) -> None:
        world.trouble = lambda kind: cache if kind in CACHE else registry
        for wait_s in (first_s, later_s, later_s):
            assert await world.pull() == OLD
            assert world.took_s < wait_s + 5.9, "containerd 2.3 waits for 30 s"

    play(scene, has_cache=True)


def test_a_cache_that_is_back_within_the_wait_resolves_the_tag_behind_a_firewall() -> None:
    async def scene(world: World):
        world.fails("dropped")
        asyncio.get_running_loop().call_later(12, world.fails, "dropped", "challenge")
        return await world.pull()

    assert play(scene, has_cache=True) == NEW


def test_hung_storage_behind_a_cache_that_lacks_the_image_is_an_outage() -> None:
    async def scene(world: World):
        world.trouble = {"cache": 404, "cached digest": 404, "tag": FOREVER, "digest": FOREVER}.get
        return await world.pull()

    assert play(scene, has_cache=True) == OLD


@pytest.mark.parametrize(("failure", "answer"), [(EXPIRED, OLD), (UNKNOWN_CA, LEFT)])
def test_a_caches_certificate_is_an_outage_only_if_no_ca_could_make_the_runtime_accept_it(failure, answer) -> None:
    async def scene(world: World):
        world.trouble = lambda kind: failure.__cause__ if kind in CACHE else "refused"
        return await world.pull()

    failure.__cause__.verify_message = "rejected"
    assert play(scene, has_cache=True) == answer
