"""A registry or cache that works gives the pod the same image as without the mirror, whatever happened before.

`tests/unit/pull/outages/test_slow_twins.py` has many more of these scenes, in simulated time.
"""

import asyncio
import time
from dataclasses import replace

import pytest

from tests.integration.ordinary import CHECKOUT, NO_MIRROR, ordinary_cluster
from tests.integration.outage.stories import Story, stories_in
from tests.lab import Node
from tests.support.troubles import OUTAGES, Trouble

WITHIN_S = 240
APART_S = 2
WORKS = Trouble("all", "slow", lasts_s=0)


async def image_on(node: Node, name: str) -> str:
    await node.pull(name)
    return (await node.images())[name]


async def test_a_pull_just_after_a_push_gets_the_new_build(lab):
    async with ordinary_cluster(lab) as cluster:
        first, second = cluster.nodes
        builds = [await cluster.registry.publish(f"team/app:v{number}", [1000]) for number in range(2)]
        ids = [await image_on(second, each.name) for each in builds]
        name, current = f"{cluster.registry.name}/team/app:dev", 0

        async def moved(request, served):  # faster than a real push
            request = request.clone(rel_url=request.path.replace("/dev", f"/v{current}"))
            return await cluster.registry._serve_api(request, served)

        cluster.registry.front.handle = moved
        for _ in range(4):
            assert await image_on(first, name) == ids[current]
            current = 1 - current
            assert await image_on(second, name) == ids[current]


async def test_a_mirror_that_only_one_pool_lists_does_not_change_the_image_of_the_others(lab):
    async def converting(request, served):
        request = request.clone(rel_url=request.path.replace("/manifests/v1", "/manifests/converted"))
        return await registry._serve_api(request, served)

    async with ordinary_cluster(lab, nodes=0) as cluster:
        registry, connect = cluster.registry, cluster.registry.connect
        mirror = registry.front.at(14000, converting)

        async def with_mirror(node: Node) -> None:
            await connect(node)
            hosts = f'server = "{registry.url}"\n[host."{mirror.url}"]\n'
            (node.certs_d / registry.name / "hosts.toml").write_text(hosts)

        [ordinary] = await cluster.add_nodes()
        registry.connect = with_mirror
        [streaming] = await cluster.add_nodes()
        converted, image = [await registry.publish(f"team/app:{tag}", [1000]) for tag in ("converted", "v1")]
        await mirror.start()
        try:
            right = [await image_on(ordinary, each.name) for each in (converted, image)]
            for _ in range(4):
                assert await asyncio.gather(image_on(streaming, image.name), image_on(ordinary, image.name)) == right
        finally:
            await mirror.stop()


async def test_the_first_pull_after_an_outage_has_ended_only_for_the_runtime_gets_the_new_image(lab):
    async with ordinary_cluster(lab, nodes=1) as cluster:
        [node], registry = cluster.nodes, cluster.registry
        name = (await registry.publish("team/app:v1", [1000])).name
        old = await image_on(node, name)
        await registry.publish("team/app:v1", [1000])
        async with registry.front.failing("refused"):
            assert [await image_on(node, name) for _ in range(6)] == [old] * 6
        async with registry.front.failing("refused", agent_only=True):
            assert await image_on(node, name) != old


async def both_get_the_new_image(story: Story, direct: Node, mirrored: Node) -> None:
    expected, got = await asyncio.gather(*(story.start_pods(node, WITHIN_S) for node in (direct, mirrored)))
    assert got == expected != {}
    assert got != story.held


async def slow_after_the_outage(story: Story, direct: Node, mirrored: Node) -> None:
    assert await story.start_pods(mirrored, WITHIN_S) == story.held
    story.trouble = Trouble("all", "slow", late_s=5, is_private=story.trouble.is_private)
    await both_get_the_new_image(story, direct, mirrored)


async def dead_cache_comes_back_slowly(story: Story, direct: Node, mirrored: Node) -> None:
    async def seconds(node: Node) -> float:
        begun_at = time.monotonic()
        assert await story.start_pods(node, WITHIN_S)
        return time.monotonic() - begun_at

    async def firewall(action: str) -> None:
        rule = "OUTPUT", "-p", "tcp", "--dport", str(story.registry.front.port), "-j", "DROP"
        for node in (direct, mirrored):
            await node.run("iptables", "--wait", action, *rule)

    await both_get_the_new_image(story, direct, mirrored)  # so that only the tag is requested below
    await firewall("-A")
    direct_s, mirrored_s = await asyncio.gather(seconds(direct), seconds(mirrored))
    assert mirrored_s < 1.12 * direct_s
    await firewall("-D")
    story.trouble = Trouble("all", "slow", late_s=2, at_cache=True)
    story.origin.requests.clear()
    await both_get_the_new_image(story, direct, mirrored)
    assert not [each for each in story.origin.requests if each.path.endswith("/v1")]


SCENES = {
    "an overloaded registry": (Trouble("tags", "slow", late_s=22), both_get_the_new_image),
    "a slow token server": (Trouble("tokens", "slow", late_s=24), both_get_the_new_image),
    "a cache on a full uplink": (
        Trouble("authorized", "slow", late_s=21, lasts_s=30, at_cache=True, is_blocked=True),
        both_get_the_new_image,
    ),
    "a cache copies for over a minute": (Trouble("tags", "slow", late_s=75, is_private=True), both_get_the_new_image),
    "the second cache works": (
        Trouble("all", 504, late_s=28, lasts_s=20, at_cache=True, is_blocked=True),
        both_get_the_new_image,
    ),
    "slow after errors": (OUTAGES["503"], slow_after_the_outage),
    "slow after a hang": (OUTAGES["silent"], slow_after_the_outage),
    "slow after hung storage": (OUTAGES["private-hung"], slow_after_the_outage),
    "slow after a hung token server": (OUTAGES["tokens-silent"], slow_after_the_outage),
    "a dead cache": (replace(WORKS, at_cache=True), dead_cache_comes_back_slowly),
}


@pytest.mark.release
@pytest.mark.timeout(900)
async def test_a_slow_server_gives_the_new_image_also_just_after_an_outage(lab):
    async def play(number: int, story: Story, scene) -> None:
        await asyncio.sleep(number * APART_S)
        await story.begin()
        await scene(story, *nodes)

    troubles, scenes = zip(*SCENES.values(), strict=True)
    async with stories_in(lab, list(troubles), 1, [NO_MIRROR, CHECKOUT]) as (stories, nodes):
        played = map(play, range(len(stories)), stories, scenes, strict=False)
        errors = await asyncio.gather(*played, return_exceptions=True)
    assert {name: error for name, error in zip(SCENES, errors, strict=True) if error} == {}
