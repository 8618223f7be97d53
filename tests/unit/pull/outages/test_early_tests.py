"""The routine test of a token server runs beside the request that gets the challenge. Time is simulated."""

import asyncio
from dataclasses import replace

import pytest

from mirror.pull.outages.token_servers import TEST_INTERVAL_S
from tests.unit.pull.moving_tag import NEW, OLD, V1
from tests.unit.pull.outages.world import BEARER, FOREVER, World, play


async def after_a_pull(world: World) -> None:
    """The agent has seen a challenge, and the next routine test is due."""
    assert await world.pull() == NEW
    await asyncio.sleep(TEST_INTERVAL_S)
    world.requests.clear()


@pytest.mark.parametrize("registry_s", [0.0, 0.9, 3.0])
@pytest.mark.parametrize("answer", [None, 401, 429])
def test_a_pull_does_not_wait_for_the_test_and_causes_only_one(registry_s, answer) -> None:
    async def scene(world: World) -> None:
        await after_a_pull(world)
        world.trouble = {"challenge": registry_s, "token": answer}.get
        assert await world.pull() == NEW
        assert world.took_s == pytest.approx(registry_s + 2 * world.latency_s, abs=0.01)
        assert world.requests["token"] == 1

    play(scene)


def test_pulls_that_begin_together_share_the_test_although_the_registry_is_slow() -> None:
    async def scene(world: World) -> None:
        await after_a_pull(world)
        world.fails(3.0, "challenge")
        first = asyncio.create_task(world.pull())
        await asyncio.sleep(0.5)
        assert await asyncio.gather(first, world.pull()) == [NEW, NEW]
        assert world.requests["token"] == 1

    play(scene)


@pytest.mark.parametrize("registry_s", [0.0, 3.0])
@pytest.mark.parametrize("trouble", [503, "refused", FOREVER])
def test_the_first_pull_in_an_outage_of_the_token_server_is_covered(trouble, registry_s) -> None:
    async def scene(world: World) -> None:
        await after_a_pull(world)
        world.trouble = {"challenge": registry_s, "token": trouble}.get
        assert await world.pull(gets_token=False) == OLD

    play(scene)


@pytest.mark.parametrize("troubles", [[3.0], [19.0], [503], [503, "reset"]])
def test_a_token_server_that_is_slow_or_fails_briefly_gives_the_new_image(troubles) -> None:
    async def scene(world: World) -> None:
        await after_a_pull(world)
        world.meets("token", *troubles)
        assert await world.pull() == NEW

    play(scene)


def test_a_registry_that_challenges_only_some_requests_costs_its_token_server_one_needless_test() -> None:
    async def scene(world: World) -> None:
        await after_a_pull(world)
        for challenge in ["", BEARER] * 10:
            world.challenge = challenge
            assert await world.pull() == NEW
            await asyncio.sleep(TEST_INTERVAL_S)
        assert world.requests["token"] == 10 + 1

    play(scene)


@pytest.mark.parametrize("why", ["unknown tag", "login", "podman"])
def test_no_test_begins_beside_a_request_that_would_not_wait_for_one(why) -> None:
    async def scene(world: World) -> None:
        await after_a_pull(world)
        world.challenge = ""
        if why == "unknown tag":
            world.heard.tags.clear()
        request = replace(
            V1, authorization="Bearer runtime" if why == "login" else None, all_or_nothing=why == "podman"
        )
        assert await world._resolve(request) == NEW
        assert not world.requests["token"]

    play(scene)


@pytest.mark.parametrize("trouble", [503, FOREVER])
def test_a_token_server_that_refuses_the_tests_is_covered_from_the_first_pull_of_its_outage(trouble) -> None:
    async def scene(world: World) -> None:
        world.trouble = {"challenge": 0.3, "token": 403}.get
        for _ in range(2):
            assert await world.pull() == NEW
            await asyncio.sleep(2)
        world.trouble = {"challenge": 0.3, "token": trouble}.get
        assert await world.pull(gets_token=False) == OLD

    play(scene)
