"""A registry at a private address, to which containerd 2.4.4 follows no challenge and no redirect of the agent.

Earlier versions follow both, and must give the same results.
"""

from __future__ import annotations

import asyncio

import pytest

from mirror.config.runtimes.probe_pulls import ContainerdPulls
from mirror.pull.outages.probes import read_error
from mirror.pull.outages.verdict import Result
from mirror.pull.policy import TAG_MOMENT_S
from tests.integration.ordinary import NO_MIRROR, ordinary_cluster
from tests.lab.fetch_containerd import version
from tests.lab.hosted_registry import LOGIN

pytestmark = pytest.mark.timeout(180)


def make_private(registry, repository):
    """Answer anonymous clients with 401, as Harbor does. containerd would prefer a 404 to its policy's error."""
    registry.hide(repository)
    serve = registry.front.handle

    async def handle(request, served):
        response = await serve(request, served)
        is_hidden = response.status == 404 and repository in request.path
        return registry._challenge(request, "insufficient_scope") if is_hidden else response

    registry.front.handle = handle


async def test_a_public_image_is_downloaded_once_and_outlasts_an_outage(lab):
    async with ordinary_cluster(lab, 3) as cluster:
        registry, (*early, late) = cluster.registry, cluster.nodes
        image = await registry.publish("lib/app:1", [5_000_000])
        await cluster.roll_out(image, early)
        assert registry.copies(image) == pytest.approx(1, abs=0.05)
        assert all(each.from_agent for each in registry.front.requests), "containerd has left the mirror"
        async with registry.front.failing("refused"):
            await late.pull(image.name)
        assert (await late.images())[image.name] == (await early[0].images())[image.name]


async def test_a_private_tag_gives_its_new_image_if_only_the_agent_is_cut_off(lab):
    async with ordinary_cluster(lab, 1) as cluster:
        registry, [node] = cluster.registry, cluster.nodes
        make_private(registry, "team/app")
        name = (await registry.publish("team/app:1", [1000])).name
        await node.pull(name, auth=LOGIN)
        old = (await node.images())[name]
        await asyncio.gather(registry.publish("team/app:1", [1000]), asyncio.sleep(1.1 * TAG_MOMENT_S))
        async with registry.front.failing("refused", agent_only=True):
            await node.pull(name, auth=LOGIN)
        assert (await node.images())[name] != old


async def test_a_direct_probe_tells_an_answer_from_a_failure(lab):
    if version().startswith("1.6."):
        pytest.skip("this containerd has no transfer service")
    async with ordinary_cluster(lab, 1, side=NO_MIRROR) as cluster:
        registry, runtime = cluster.registry, ContainerdPulls(cluster.nodes[0].socket)
        make_private(registry, "team/app")

        async def probe(repository):
            return read_error(await runtime.direct_error(f"{registry.url}/v2/{repository}/manifests/no?ns=a.test"))

        assert [await probe("lib/app"), await probe("team/app")] == [Result.ANSWERED] * 2
        for failure, result in (("refused", Result.FAILED), (503, Result.FAILED), ("certificate", Result.LISTENING)):
            async with registry.front.failing(failure):
                assert await probe("lib/app") is result
