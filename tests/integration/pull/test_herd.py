"""Several nodes pull the same new image at the same moment, with real containerds and a real registry."""

import asyncio

import pytest

from mirror.core.content import resuming
from mirror.p2p.cluster.rendezvous import LiveMember, Roster
from tests.integration.agents import start_agents
from tests.integration.pull.herd import ALICE, MEGABYTE, Herd
from tests.lab import Lab
from tests.waiting import until

NODES = 5


@pytest.fixture(params=[None, ALICE], ids=["public", "bearer"])
async def herd(request: pytest.FixtureRequest, lab: Lab) -> Herd:
    registry = await lab.add_registry("registry.test", request.param)
    nodes = await lab.add_nodes(NODES)
    return Herd(registry, nodes, await start_agents(nodes, registry))


def tag_lookups(herd: Herd) -> int:
    heads = [each for each in herd.registry.exchanges if each.method == "HEAD" and each.path.endswith("/manifests/v1")]
    return len([each for each in heads if each.status == 200])


async def test_a_herd_costs_upstream_one_copy(herd: Herd) -> None:
    image = await herd.registry.publish("lib/app:v1", [30 * MEGABYTE, 20 * MEGABYTE, 10 * MEGABYTE, MEGABYTE])
    await herd.pull(image)
    assert herd.copies(image) <= 1.05
    gets = [herd.registry.requests_for(digest) for digest in image.layers()]
    assert sum(gets) <= 1.1 * len(gets) if herd.registry.login is None else sum(gets) <= NODES * len(gets)
    assert tag_lookups(herd) == NODES, "each pull asks for its own tag"


async def test_a_herd_with_cached_tags_asks_for_its_tag_once(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    nodes = await lab.add_nodes(NODES)
    rule = ("--registries", f"{registry.name}={registry.url},tags=cluster,tag_ttl_s=1")
    herd = Herd(registry, nodes, await start_agents(nodes, registry, extra=rule))
    await herd.pull(await registry.publish("lib/app:v1", [MEGABYTE]))
    assert tag_lookups(herd) <= 2, "once, or twice if a node came late"


async def test_a_herd_that_knows_the_digest_costs_one_copy_as_well(herd: Herd) -> None:
    image = await herd.registry.publish("lib/app:v1", [20 * MEGABYTE])
    await herd.pull(image, name=image.pinned)
    assert herd.copies(image) <= 1.05
    served = [each for each in herd.registry.exchanges if str(image.root.digest) in each.path and each.status == 200]
    # No node knows yet who may pull from this repository, so each may ask. Only a private manifest is sent to each.
    methods = [each.method for each in served]
    assert methods.count("HEAD") <= NODES + 1
    assert methods.count("GET") <= (1 if herd.registry.login is None else NODES)


async def test_a_herd_with_verify_always_costs_one_copy_as_well(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    nodes = await lab.add_nodes(NODES)
    herd = Herd(registry, nodes, await start_agents(nodes, registry, extra=("--verify", "always")))
    image = await registry.publish("lib/app:v1", [30 * MEGABYTE, 20 * MEGABYTE, MEGABYTE])
    await herd.pull(image)
    assert herd.copies(image) <= 1.05


@pytest.mark.parametrize("herd", [None], indirect=True, ids=["public"])
async def test_a_herd_on_full_links_with_default_tcp_costs_at_most_two_copies(herd: Herd) -> None:
    """A connection that starves beside others is replaced, and the registry may send the rest of its layer again."""
    await herd.slow_down(default_tcp=True)
    image = await herd.registry.publish("lib/app:v1", [20 * MEGABYTE, 12 * MEGABYTE, 9 * MEGABYTE])
    await herd.pull(image)
    assert herd.copies(image) <= 2


async def test_a_herd_in_two_zones_sends_one_copy_between_the_zones(lab: Lab) -> None:
    registry = await lab.add_registry()
    nodes = await lab.add_nodes(6)
    herd = Herd(registry, nodes, await start_agents(nodes, registry, zones=2))
    await herd.slow_down()
    image = await registry.publish("lib/app:v1", [20 * MEGABYTE, 12 * MEGABYTE, 9 * MEGABYTE])
    await herd.pull(image)
    assert herd.copies(image) <= 1.05
    across = [await agent.metric("skvaller_peer_bytes_total", zone="other") for agent in herd.agents]
    assert 0.9 <= sum(across) / image.size() <= 1.2
    within = [await agent.metric("skvaller_peer_bytes_total", zone="same") for agent in herd.agents]
    assert 3.9 <= sum(within) / image.size() <= 4.3


@pytest.mark.parametrize("herd", [None], indirect=True, ids=["public"])
@pytest.mark.parametrize(("status", "headers"), [(429, {"Retry-After": "4"}), (503, {"Retry-After": "4"}), (500, {})])
async def test_a_failing_registry_gets_few_requests_during_the_backoff_and_is_used_afterwards(
    herd: Herd, status: int, headers: dict[str, str]
) -> None:
    image = await herd.registry.publish("lib/app:v1", [5 * MEGABYTE])

    def requests() -> int:
        return sum(each.client.startswith("skvaller") for each in herd.registry.exchanges)

    async with asyncio.TaskGroup() as tasks:
        with herd.registry.refusing(status, headers):
            tasks.create_task(herd.pull(image))
            await until(requests)
            await asyncio.sleep(3)
            assert requests() <= (1 if headers else 3) * NODES, "each node keeps the backoff"
    assert herd.copies(image) <= 1.05
    assert herd.copies(image, "containerd") == 0, "the runtimes were held until it answered"


@pytest.mark.parametrize("herd", [None], indirect=True, ids=["public"])
async def test_a_429_on_a_layer_is_a_short_pause_and_costs_no_copy(herd: Herd) -> None:
    image = await herd.registry.publish("lib/app:v1", [5 * MEGABYTE])
    async with asyncio.TaskGroup() as tasks:
        with herd.registry.refusing(429, {}, only=f"GET .*/blobs/{next(iter(image.layers()))}"):
            tasks.create_task(herd.pull(image))
            await until(lambda: any(each.status == 429 for each in herd.registry.exchanges))
    assert herd.copies(image) <= 1.05


@pytest.mark.parametrize("herd", [ALICE], indirect=True, ids=["bearer"])
async def test_when_a_leader_is_killed_the_others_resume_from_the_bytes_they_have(herd: Herd) -> None:
    image = await herd.registry.publish("lib/app:v1", [60 * MEGABYTE])
    await herd.slow_down()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(herd.pull(image))
        first = await herd.leader()
        await asyncio.sleep(1)
        await first.process.kill()
        second = await herd.leader(but=[first])
        await asyncio.sleep(1)
        await second.process.kill()
    assert herd.copies(image, "skvaller") <= 1.5
    assert herd.copies(image) <= herd.copies(image, "skvaller") + 2, "only runtimes with a killed agent fell back"


@pytest.mark.parametrize("herd", [None], indirect=True, ids=["public"])
async def test_when_the_coordinator_is_killed_no_pull_fails_or_waits(herd: Herd) -> None:
    image = await herd.registry.publish("lib/app:v1", [60 * MEGABYTE])
    await herd.slow_down()
    roster = Roster(LiveMember("n1", ""), [LiveMember(node.name, "") for node in herd.nodes[1:]])
    coordinator, _, _ = roster.in_cluster(f"{herd.registry.name} {next(iter(image.layers()))}".encode())
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(herd.pull(image))
        await herd.leader()
        await next(agent for agent in herd.agents if agent.node.name == coordinator).process.kill()
    assert herd.copies(image, "skvaller") <= 1.5


@pytest.mark.timeout(180)
async def test_pulls_survive_a_short_loss_of_the_uplink_in_the_middle_of_a_layer(lab: Lab) -> None:
    """A pull without a mirror survives it too: TCP keeps its connection."""
    registry = await lab.add_registry()
    nodes = await lab.add_nodes(2)
    herd = Herd(registry, nodes, await start_agents(nodes, registry))
    image = await registry.publish("lib/app:v1", [30 * MEGABYTE])
    await herd.slow_down()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(herd.pull(image))
        await herd.leader()
        for node in nodes:
            await node.run("ip", "route", "add", "unreachable", lab.gateway)
        await asyncio.sleep(resuming.SILENCE_S + 2 * resuming.CHECK_S)
        for node in nodes:
            await node.run("ip", "route", "del", "unreachable", lab.gateway)
    assert any("the registry is silent" in agent.process.log() for agent in herd.agents)
    assert herd.copies(image, "containerd") == 0
