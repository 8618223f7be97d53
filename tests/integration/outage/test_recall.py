"""After the steps of docs/guides/maintenance.md#block-an-image, no node can pull an image, however pods named it."""

import asyncio

import pytest

from tests.integration.agents import all_agree, all_see
from tests.integration.ordinary import ordinary_cluster
from tests.lab.hosted_registry import LOGIN
from tests.lab.images import HERE
from tests.lab.node import PullError
from tests.waiting import until


@pytest.mark.both_containerds
@pytest.mark.timeout(300)
async def test_a_recalled_image_needs_its_registry_at_once_and_leaves_the_nodes_with_its_name(lab):
    async with ordinary_cluster(lab, nodes=2, values="eks.yaml") as cluster:
        registry, (holder, other) = cluster.registry, cluster.agents
        registry.hide("team/bad")
        bad = [await registry.publish(f"team/bad:{number}", [100_000 + number]) for number in range(3)]
        good = await registry.publish("team/good:1", [200_000])
        for number, image in enumerate(bad):
            await holder.node.pull(spellings(image)[number], auth=LOGIN)
        await holder.node.pull(good.name)
        await all_see([other], good.layers(), holder.node.name)
        explained = await other.command("explain", "--json", bad[0].pinned)
        assert all(str(layer) in explained for layer in bad[0].layers(HERE))
        for name in (spellings(bad[0])[2], bad[1].pinned, spellings(bad[2])[2], good.name):
            await holder.command("invalidate", name)
        platform = f"{bad[1].pinned.partition('@')[0]}@{bad[1].manifest()}"

        async def is_platform_recalled():
            return "is blocked" in await other.command("explain", platform)

        await until(is_platform_recalled)
        await all_agree(cluster.agents)

        await other.node.pull(bad[1].pinned, auth=LOGIN)  # the registry still has it
        await other.node.remove(bad[1].pinned)
        async with registry.front.failing(503):
            names = [platform, *(name for image in bad for name in spellings(image))]
            pulls = (other.node.pull(name, auth=LOGIN) for name in names)
            for result in await asyncio.gather(*pulls, return_exceptions=True):
                assert isinstance(result, PullError)
                assert "503" in str(result)
            await other.node.pull(good.pinned)  # only its tag was invalidated

        async def are_gone():
            return not any([(await other.ask(f"find?what={each.root.digest}"))["holders"] for each in bad])

        for image in bad:
            await holder.node.remove(image.pinned)
        await until(are_gone)


def spellings(image):
    return image.name, image.pinned, f"{image.name}@{image.root.digest}"
