"""Nodes whose containerd discards layers keep the newest ones on a full disk, and say so when they cannot."""

import asyncio

import pytest

from tests.integration.agents import all_see
from tests.integration.ordinary import ordinary_cluster
from tests.lab.disk import fill_disk, used_percent
from tests.waiting import until

WAIT_S = 30


@pytest.mark.parametrize("file_system", ["ext4", "xfs"])
async def test_pinned_layers_give_way_to_pods_and_not_to_unused_images(lab, file_system):
    disk = {"disk_bytes": 10 * 2**30, "file_system": file_system}
    async with ordinary_cluster(lab, nodes=1, values="eks.yaml", disk_percent=85, **disk) as cluster:
        await cluster.add_nodes(values="talos.yaml", disk_percent=84)
        registry, (eks, talos) = cluster.registry, cluster.agents
        layers = set()
        for first, later in ((eks, talos), (talos, eks)):
            image = await registry.publish("team/app:v1", [10_000_000])
            [layer] = image.layers()
            layers.add(layer)
            await first.pull(image)
            await first.update(first.code)  # a restart also ends the transfer, so that only the pin has the layer
            await first.node.collect_garbage()
            await all_see(cluster.agents, [layer], first.node.name)
            async with registry.blobs.failing(503):
                await later.pull(image)
            assert registry.copies(image) == 1
        _, row = (await talos.command("images", "--all")).splitlines()
        assert row.split() == [image.name, image.pinned.partition("@")[2][:19], "10.0", "MB", "2", "1", "yes"]
        # The kubelets would evict pods at 90 % and at 85 %.
        await asyncio.gather(pods_fill_the_disk(eks, layers, 89), pods_fill_the_disk(talos, layers, 84.99))


async def test_pins_keep_a_removed_image_unless_its_tag_is_invalidated(lab):
    async with ordinary_cluster(lab, nodes=1, values="eks.yaml") as cluster:
        [agent] = cluster.agents
        good, bad = images = [await cluster.registry.publish(f"team/{name}:v1") for name in ("good", "bad")]
        for image in images:
            await agent.pull(image)
        await agent.command("invalidate", bad.name)
        for image in images:
            await agent.node.remove(image.name)
        await agent.node.collect_garbage()
        await until(lambda: not {bad.root.digest, bad.manifest()} & agent.node.content(), WAIT_S)
        assert {good.root.digest, good.manifest()} <= agent.node.content()


async def pods_fill_the_disk(agent, layers, percent):
    assert layers <= agent.node.content()
    assert await agent.metric("skvaller_keeps_layers") == 1
    fill_disk(agent.node.root, percent)
    await until(lambda: not layers & agent.node.content(), WAIT_S)
    await until(lambda: used_percent(agent.node.root) < percent)
    assert await agent.metric("skvaller_keeps_layers") == 0
    [finding] = [each for each in (await agent.ask("status"))["problems"] if each["check"] == "layers"]
    assert "MB free, disk_free_min keeps" in finding["what"]
