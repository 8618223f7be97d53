"""The requests that the outage check sends to caches, and what it concludes from their tokens."""

import asyncio
from contextlib import nullcontext, suppress
from types import SimpleNamespace

import pytest
from multidict import CIMultiDict

from mirror.admin.coverage.registry_check import RegistryCheck
from mirror.core.oci import Repository
from mirror.upstream.cache_check import AT_ONCE
from mirror.upstream.endpoints import Endpoint, ExistingHosts, read_host
from tests.support.running_images import Scene
from tests.unit.pull.moving_tag import NEW, OLD, V1
from tests.unit.pull.outages.world import BEARER, LEFT, REGISTRY, Response, World, play

FIRST, SECOND, THIRD = (Endpoint(f"https://{each}.test", lets_log_in=True) for each in ("first", "second", "third"))


def with_caches(world: World, *answers: str) -> list[str]:
    """Put caches before the registry, and return the list that records each request's path.

    An answer is a status or "serves". With "token" before it, the cache challenges anonymous requests.
    """
    caches, paths = (FIRST, SECOND, THIRD)[: len(answers)], []
    by_host = {read_host(cache.url): answer for cache, answer in zip(caches, answers, strict=True)}

    async def exchange(method, server, endpoint, path, headers):
        paths.append(path)
        answer = by_host.get(read_host(endpoint.url), "")
        if answer.startswith("token") and "Authorization" not in headers:
            return Response(401, CIMultiDict({"WWW-Authenticate": BEARER}))
        if answer[-3:].isdigit():
            return Response(int(answer[-3:]))
        return await world._exchange(method, server, endpoint, path, headers)

    world._registries.replace({}, {REGISTRY: ExistingHosts(caches)})
    world.sender.exchange, world.challenge = exchange, ""
    return paths


def references(paths: list[str]) -> set[str]:
    return {path.partition("/manifests/")[2].partition("?")[0] for path in paths if "/manifests/" in path}


async def obstacle(world: World) -> str:
    await world.cache_check.run({V1.repository: NEW})
    assert not world.cache_check.unchecked
    return world.cache_check.obstacle(V1.repository)


@pytest.mark.parametrize("answer", ["serves", "403", "404", "405", "503", "token serves", "token 403", "token 404"])
def test_no_request_of_the_check_names_a_tag(answer) -> None:
    async def scene(world: World) -> None:
        paths = with_caches(world, answer, "serves")
        await obstacle(world)
        assert references(paths) == {str(NEW)}

    play(scene)


@pytest.mark.parametrize(
    ("hosts", "last", "asked"),
    [
        (ExistingHosts(), OLD, {V1.reference}),
        (ExistingHosts((FIRST,)), OLD, {OLD}),
        (ExistingHosts((FIRST,)), None, set()),
        (ExistingHosts(itself=FIRST), OLD, {OLD}),
        (ExistingHosts(fallback=FIRST), OLD, {OLD}),
    ],
)
def test_asking_the_registries_names_a_tag_only_if_no_cache_can_get_the_request(hosts, last, asked) -> None:
    async def scene(world: World) -> None:
        paths, logins = with_caches(world), SimpleNamespace(open=lambda *_: nullcontext())
        world._registries.replace({}, {REGISTRY: hosts})
        check = RegistryCheck(world, logins, lambda *_: last)
        result = await check.check([f"{V1.repository}:{V1.reference}"])
        assert references(paths) == set(map(str, asked))
        assert (result["found"], len(result["unconfirmed"])) == (len(asked), 1 - len(asked))

    play(scene)


@pytest.mark.parametrize(
    ("copies", "answer", "repositories", "expected"),
    [
        (0, "serves", 3, 0),
        (1, "serves", 3, 12 * 3),
        (1, "serves", 100, 100 + 11 * AT_ONCE),
        (1, "token serves", 3, 12 * 3 * 4),
    ],
)
def test_an_idle_hour_costs_a_cache_the_requests_that_the_manual_states(
    copies, answer, repositories, expected, monkeypatch
) -> None:
    async def scene(world: World) -> None:
        clock = asyncio.get_running_loop().time
        clocks = SimpleNamespace(monotonic=clock, thread_time=clock, time=clock)
        for module in ("mirror.admin.coverage.report", "mirror.core.ticks"):
            monkeypatch.setattr(f"{module}.time", clocks)
        paths, cluster = with_caches(world, answer), Scene()
        monkeypatch.setattr("mirror.admin.coverage.report.runtime_members", lambda node: [node.me])
        cluster.configure(prefetch_copies=copies)
        images = {Repository.parse(REGISTRY, str(number)): NEW for number in range(repositories)}
        cluster.coverage._ask_caches = lambda _names: world.cache_check.run(images)
        with suppress(TimeoutError):
            async with asyncio.timeout(3600 + 30):
                await cluster.coverage.run()
        assert len(paths) == expected

    play(scene)


@pytest.mark.parametrize("trouble", [500, 503, "refused", "reset"])
def test_a_failing_token_server_neither_fails_the_check_nor_asks_for_a_login(trouble) -> None:
    async def scene(world: World) -> None:
        with_caches(world, "token serves")
        world.fails(trouble, "token")
        assert (await obstacle(world), world.bypasses.describe()) == ("", [])

    play(scene)


@pytest.mark.parametrize("status", [400, 401, 403])
def test_a_token_server_that_refuses_anonymous_clients_fails_the_check(status) -> None:
    async def scene(world: World) -> None:
        with_caches(world, "token serves")
        world.fails(status, "token")
        assert await obstacle(world) == "the cache first.test refuses the agent"

    play(scene)


@pytest.mark.parametrize(
    "answers",
    [("token 500",), ("token 404",), ("token 404", "serves"), ("404", "token serves"), ("token serves", "token 404")],
)
def test_a_pull_that_needs_one_token_passes_the_check_and_gets_an_image(answers) -> None:
    async def scene(world: World) -> None:
        with_caches(world, *answers)
        if len(answers) == 1:
            world.fails(503, "tag", "digest", "probe")
        assert (await obstacle(world), world.bypasses.describe()) == ("", [])
        assert await world.pull() in {OLD, NEW}

    play(scene)


@pytest.mark.parametrize(
    ("answers", "hosts"),
    [
        (("token 404", "token 404", "503"), "first.test and second.test"),
        (("token 404", "404", "token 503"), "first.test and third.test"),
        (("503", "token 404", "token 503"), "second.test and third.test"),
    ],
)
def test_a_pull_that_needs_two_tokens_fails_the_check_until_the_cache_has_the_image(answers, hosts) -> None:
    async def scene(world: World) -> None:
        with_caches(world, *answers)
        assert f"the caches {hosts} both ask for credentials" in await obstacle(world)
        assert await world.pull() in {LEFT, 401}
        with_caches(world, *(each.replace("token 404", "token serves") for each in answers))
        assert await obstacle(world) == ""

    play(scene)


def test_a_repository_that_needs_two_tokens_fails_the_checks_that_reuse_its_answers() -> None:
    async def scene(world: World) -> None:
        with_caches(world, "token 404", "token serves")
        images = {Repository.parse(REGISTRY, str(number)): NEW for number in range(3 * AT_ONCE)}
        for _ in range(2):
            await world.cache_check.run(images)
            assert all(map(world.cache_check.obstacle, images))

    play(scene)


@pytest.mark.parametrize("status", [403, 412])
def test_the_check_passes_as_soon_as_a_cache_that_has_refused_a_pod_serves_the_last_known_image(status) -> None:
    async def scene(world: World) -> None:
        async def check() -> str:
            await world.cache_check.run({V1.repository: OLD})
            return world.cache_check.obstacle(V1.repository)

        assert await world.pull() == NEW
        world.fails(status, "cache", "cached digest")
        assert await world.pull() == status
        assert await check()
        world.fails(None)
        assert not await check()

    play(scene, has_cache=True)


def test_a_harbor_that_issues_a_token_and_has_lost_its_database_passes_the_check() -> None:
    async def scene(world: World) -> None:
        with_caches(world, "token 401")
        exchange = world.sender.exchange

        async def lose_database(method, *arguments):
            response = await exchange(method, *arguments)
            if response.status == 401 and not response.headers:
                body = b"failed to connect to `host=database`" * (method == "GET")
                return Response(401, CIMultiDict({"WWW-Authenticate": ""}), body)
            return response

        world.sender.exchange = lose_database
        assert (await obstacle(world), world.bypasses.describe()) == ("", [])
        world.sender.exchange = exchange
        assert await obstacle(world), "any other 401 is a refusal"

    play(scene)
