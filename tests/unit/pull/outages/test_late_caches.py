"""A cache in front of a registry is slow, hangs or is gone, in simulated time."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from mirror.upstream.health import SHORT_WAIT_S, WAIT_S
from tests.unit.pull.moving_tag import NEW, OLD, V1
from tests.unit.pull.outages.certificate_errors import EXPIRED, UNKNOWN_CA
from tests.unit.pull.outages.world import BEARER, FOREVER, LEFT, World, play

CACHE = ("cache", "cached digest", "ping")
NO_DNS = TimeoutError("the name servers do not answer")
SILENCES = [FOREVER, "dropped", NO_DNS]


@pytest.mark.slow
@pytest.mark.parametrize("late_s", [2.0, 6.0, 12.0, 19.0])
def test_a_slow_cache_resolves_every_tag(late_s) -> None:
    async def scene(world: World) -> None:
        world.fails(late_s, *CACHE)
        assert [await world.pull() for _ in range(5)] == [NEW] * 5
        assert world.requests["tag"] == 0

    play(scene, has_cache=True)


@pytest.mark.slow
@pytest.mark.parametrize("trouble", SILENCES)
def test_a_short_silence_does_not_lead_past_the_cache(trouble) -> None:
    async def scene(world: World) -> None:
        for _ in range(3):
            world.fails(trouble, *CACHE)
            asyncio.get_running_loop().call_later(12, world.fails, None)
            assert (await world.pull(), world.requests["tag"]) == (NEW, 0)

    play(scene, has_cache=True)


@pytest.mark.slow
@pytest.mark.parametrize("trouble", SILENCES)
def test_only_the_first_pull_waits_for_a_silent_cache_which_is_used_again_when_it_answers(trouble, caplog) -> None:
    async def scene(world: World) -> None:
        world.fails(trouble, *CACHE)
        assert (await world.pull(), round(world.took_s)) == (LEFT, WAIT_S)
        for pause_s in (0, 2, 3600):
            await asyncio.sleep(pause_s)
            assert await world.pull() == NEW
            assert world.took_s < SHORT_WAIT_S
        assert caplog.text.count("cache.test is silent") == 1
        world.fails(6.0, *CACHE)
        await asyncio.sleep(36)
        world.requests.clear()
        assert (await world.pull(), world.requests["tag"]) == (NEW, 0)

    play(scene, has_cache=True)


@pytest.mark.parametrize("challenge", [BEARER, ""])
def test_a_cache_with_hung_storage_before_a_working_registry_is_left_to_the_runtime(challenge) -> None:
    async def scene(world: World) -> None:
        world.fails(FOREVER, "cache", "cached digest")
        assert [await world.pull() for _ in range(4)] == [LEFT] * 4

    play(scene, has_cache=True, challenge=challenge)


@pytest.mark.slow
@pytest.mark.parametrize("registry", ["refused", "dropped", 503])
@pytest.mark.parametrize(("cache", "ping"), [(FOREVER, None), *((each, each) for each in SILENCES)])
def test_a_late_cache_before_a_failing_registry_is_an_outage(cache, ping, registry) -> None:
    async def scene(world: World) -> None:
        world.trouble = lambda kind: ping if kind == "ping" else cache if kind in CACHE else registry
        for wait_s in (WAIT_S, *[SHORT_WAIT_S] * 20):
            assert await world.pull() == OLD
            assert round(world.took_s) <= wait_s

    play(scene, has_cache=True)


def test_hung_storage_behind_a_cache_that_lacks_the_image_is_an_outage() -> None:
    async def scene(world: World):
        world.trouble = {"cache": 404, "cached digest": 404, "tag": FOREVER, "digest": FOREVER}.get
        return await world.pull()

    assert play(scene, has_cache=True) == OLD


@pytest.mark.parametrize(("token", "ping", "asked"), [(None, 9.0, 1), (None, None, 0), ("Bearer new", 9.0, 0)])
def test_a_digest_goes_past_a_late_cache_unless_that_is_up_or_may_own_the_token(token, ping, asked) -> None:
    async def scene(world: World) -> None:
        world.trouble = {"cached digest": 9.0, "ping": ping}.get
        await world.resolve(replace(V1.by_digest(OLD), authorization=token))
        assert world.requests["digest"] == asked

    play(scene, has_cache=True, challenge="")


@pytest.mark.parametrize(("failure", "answer"), [(EXPIRED, OLD), (UNKNOWN_CA, LEFT)])
def test_a_caches_certificate_is_an_outage_only_if_no_ca_could_make_the_runtime_accept_it(failure, answer) -> None:
    async def scene(world: World):
        world.trouble = lambda kind: failure.__cause__ if kind in CACHE else "refused"
        return await world.pull()

    failure.__cause__.verify_message = "rejected"
    assert play(scene, has_cache=True) == answer
