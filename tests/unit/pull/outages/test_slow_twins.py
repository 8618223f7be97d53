"""Each rule that gives the last known image has a twin: a server that looks the same at first, but works."""

import asyncio
from dataclasses import replace

import pytest

from mirror.core.oci import Repository, Tag
from mirror.pull.policy import Authorize, Deleted, Refused, Unreachable
from mirror.upstream.challenge import basic_header
from mirror.upstream.hangs import HANG_S, HUNG_WAIT_S, OPEN_MAX
from mirror.upstream.token_request import TokenRequest
from tests.unit.pull.moving_tag import NEW, OLD, V1
from tests.unit.pull.outages.world import FOREVER, LEFT, REGISTRY, World, play

PASSWORD = basic_header("team", "password")
STORAGE = ("tag", "digest")
RULES = {
    "refused connections": ("refused", (), {}),
    "dropped packets": ("dropped", (), {}),
    "reset connections": ("reset", (), {}),
    "server errors": (503, (), {}),
    "server errors behind the login": (500, STORAGE, {}),
    "late server errors": ((15, 504), STORAGE, {}),
    "a gateway's timeout": ((30, 504), STORAGE, {}),
    "a rate limit": (429, STORAGE, {}),
    "a proxy without routes": (404, (), {}),
    "a hang": (FOREVER, (), {}),
    "hung storage": (FOREVER, STORAGE, {}),
    "a failing token server": (503, ("token",), {}),
    "a hung token server": (FOREVER, ("token",), {}),
    "a dead cache and registry": ("dropped", (), {"has_cache": True}),
    "a hung cache and registry": (FOREVER, (), {"has_cache": True}),
    "refused = keep": (403, STORAGE, {"refused": Refused.KEEP}),
    "deleted = keep": (404, ("tag",), {"deleted": Deleted.KEEP}),
    "unreachable = open": ("refused", (), {"authorize": Authorize.UPSTREAM, "unreachable": Unreachable.OPEN}),
}
"""The trouble, the kinds of request that meet it, and the options of `World`."""


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("late_s", [3.0, 22.0, 45.0])
def test_a_server_that_answers_late_in_place_of_its_failure_gives_the_new_image(rule, late_s) -> None:
    trouble, kinds, options = RULES[rule]

    async def scene(world: World, trouble):
        world.fails(trouble, *kinds)
        return await world.pull()

    assert play(lambda world: scene(world, trouble), **options) == OLD
    assert play(lambda world: scene(world, late_s), **options) == NEW


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("late_s", [3.0, 22.0])
def test_so_does_one_that_is_slow_just_after_that_failure(rule, late_s) -> None:
    trouble, kinds, options = RULES[rule]

    async def scene(world: World) -> None:
        world.fails(trouble, *kinds)
        assert [await world.pull(), await world.pull()] == [OLD, OLD]
        world.fails(late_s, *kinds)
        assert await world.pull() == NEW

    play(scene, **options)


def test_a_very_slow_answer_just_after_a_hang_ends_it_for_the_next_pull() -> None:
    async def scene(world: World) -> None:
        world.fails(FOREVER, *STORAGE)
        assert await world.pull() == OLD
        world.fails(45.0, *STORAGE)
        assert (await world.pull(), round(world.took_s)) == (OLD, HUNG_WAIT_S)
        assert await world.pull() == NEW

    play(scene)


def test_a_probe_that_passes_ends_a_hang_without_any_pull() -> None:
    async def scene(world: World) -> None:
        world.fails(FOREVER)
        assert await world.pull() == OLD
        world.fails(None)
        await asyncio.sleep(2 * HANG_S)
        world.fails(45.0, "challenge")
        assert await world.pull() == NEW

    play(scene)


@pytest.mark.parametrize("login", ["Bearer runtime", PASSWORD])
@pytest.mark.parametrize(("made_up", "image"), [(None, LEFT), (403, LEFT), (500, LEFT), (504, OLD), (FOREVER, OLD)])
def test_a_server_that_answers_a_made_up_tag_is_only_slow(login, made_up, image) -> None:
    async def scene(world: World) -> None:
        world.trouble = {"tag": 75.0, "digest": made_up}.get
        assert [await world.pull(login=login), await world.pull(login=login)] == [image] * 2

    play(scene)


def test_a_private_registry_that_hides_its_repositories_from_the_probes_can_hang() -> None:
    async def scene(world: World):
        world.trouble = {"tag": FOREVER, "digest": FOREVER, "probe": 404}.get
        return await world.pull()

    assert play(scene) == OLD


def test_a_hung_project_does_not_shorten_the_wait_for_another() -> None:
    async def scene(world: World) -> None:
        world.fails(FOREVER, *STORAGE)
        assert await world.pull() == OLD
        world.fails(45.0, *STORAGE)
        other = replace(V1, repository=Repository(REGISTRY, "other/app"), authorization="Bearer runtime")
        assert await world._resolve(other) == NEW

    play(scene)


def test_lost_requests_are_replaced_while_the_first_is_open() -> None:
    async def scene(world: World) -> None:
        left = [FOREVER] * 6
        world.trouble = lambda kind: left.pop() if kind in STORAGE and left else None
        assert await world.pull() == NEW

    play(scene)


def test_a_busy_server_that_rejects_the_repetitions_is_waited_for() -> None:
    async def scene(world: World) -> None:
        world.meets("tag", 50.0, *[503] * 9)
        assert await world.pull() == NEW

    play(scene)


@pytest.mark.parametrize(("late_s", "logins"), [(10.0, 1), (45.0, 1), (FOREVER, 2)])
@pytest.mark.parametrize("server", ["registry", "token server"])
def test_a_slow_refusal_does_not_multiply_the_failed_logins_of_a_wrong_password(server, late_s, logins) -> None:
    async def scene(world: World) -> int:
        world.fails((late_s, 401), *STORAGE, "token")
        if server == "registry":
            await world.pull(login=PASSWORD)
        else:
            request = TokenRequest("https://auth.test/", authorization=PASSWORD)
            await asyncio.gather(world.tokens.pass_on(REGISTRY, request), return_exceptions=True)
        await asyncio.sleep(2 * HANG_S)
        return sum(world.requests[kind] for kind in (STORAGE if server == "registry" else ["token"]))

    assert play(scene, challenge="Basic") == logins


def test_many_waiting_pulls_repeat_few_requests() -> None:
    async def scene(world: World) -> None:
        world.fails(FOREVER, *STORAGE)
        assert await asyncio.gather(*(world.pull() for _ in range(OPEN_MAX))) == [OLD] * OPEN_MAX
        assert world.requests["tag"] == OPEN_MAX

    play(scene, challenge="")


def test_one_late_error_just_after_an_outage_is_repeated_as_containerd_does() -> None:
    async def scene(world: World) -> None:
        world.fails(503, *STORAGE)
        assert await world.pull() == OLD
        world.meets("tag", (3.0, 503))
        assert await world.pull() == NEW

    play(scene)


def test_one_429_for_another_tag_does_not_shorten_the_wait() -> None:
    async def scene(world: World) -> None:
        world.fails(429, "tag")
        asyncio.get_running_loop().call_later(5, world.fails, None)
        assert await world._resolve(replace(V1, reference=Tag("v2"))) == LEFT
        assert await world.pull() == NEW
        assert world.condition.limited_tags() == [REGISTRY]

    play(scene, challenge="")
