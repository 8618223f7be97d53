"""A real zot fetches an image when it is asked for the manifest, and answers 404 for its layers until then.

The holder has only the manifests and configs, like a node that discards unpacked layers. The judge pulls after the
puller, because its request for a manifest would make zot fetch the image for both.
"""

import asyncio

import pytest

from tests.integration.agents import all_see
from tests.lab import PullError, require
from tests.real_registries.cluster import Setup
from tests.real_registries.servers import Zot, ZotWithLogin
from tests.waiting import until

each_zot = pytest.mark.parametrize("kind", [Zot, ZotWithLogin], ids=["open", "login"])


async def publish(cluster, tag: str, *, index: bool, pinned: bool, via: str = "cri") -> Setup:
    image = await cluster.origin.publish(tag, index=index)
    name = f"{cluster.server.name}/{tag}"
    if pinned:
        name += f"@{image.root.digest}"
    return Setup(tag, name, image, cluster.server.login, via=via)


async def leave_only_manifests(cluster, *setups: Setup) -> None:
    """Let the holder pull these images and lose their layers, and empty zot."""
    holder = cluster.holder
    for each in setups:
        await holder.pull(each.name, auth=each.secret)
        await holder.ctr("content", "rm", *map(str, each.image.layers()))
    await cluster.renew()  # an agent may still have a layer that it has just passed on
    for each in setups:
        await all_see(cluster.agents, each.image.objects() - set(each.image.layers()), holder.name)
        await all_see(cluster.agents, each.image.layers())
    await cluster.server.empty()


async def assert_as_without_an_agent(cluster, setups, pulled) -> None:
    await cluster.server.empty()
    judged = await cluster.pull(cluster.judge, setups)
    for each in setups:
        assert judged[each.label].image_id == each.image_id, f"zot itself fails: {judged[each.label]!r}"
    failed = {label: result for label, result in pulled.items() if result.attempts > 1}
    assert not failed, f"the first attempt fails: {failed}"
    assert [pulled[each.label].image_id for each in setups] == [each.image_id for each in setups]


@each_zot
async def test_a_pull_works_although_a_peer_serves_the_manifest(lab, sites, kind):
    require("podman")
    cluster = await sites.empty_zot(lab, kind)
    setups = [
        await publish(cluster, "tagged:v1", index=True, pinned=False),
        await publish(cluster, "pinned:v1", index=True, pinned=True),
        await publish(cluster, "plain:v1", index=False, pinned=True),
        await publish(cluster, "podman-tagged:v1", index=True, pinned=False, via="podman"),
        await publish(cluster, "podman-pinned:v1", index=True, pinned=True, via="podman"),
    ]
    await leave_only_manifests(cluster, *setups)
    await assert_as_without_an_agent(cluster, setups, await cluster.pull(cluster.puller, setups))


async def test_two_public_images_of_one_repository_work_at_the_same_time(lab, sites):
    """The manifest of a private image comes from zot itself, which then fetches the layers."""
    cluster = await sites.empty_zot(lab, Zot)
    setups = [await publish(cluster, tag, index=True, pinned=True) for tag in ("app:v1", "app:v2")]
    await leave_only_manifests(cluster, *setups)
    manifests = {each.image.manifest() for each in setups}
    # zot pauses, so that the agent has served both manifests before it gets the first 404.
    async with asyncio.TaskGroup() as group, cluster.server.frozen("cache"):
        pulling = group.create_task(cluster.pull(cluster.puller, setups))
        await until(lambda: manifests <= cluster.puller.content())
    await assert_as_without_an_agent(cluster, setups, pulling.result())


async def test_a_layer_that_the_registry_has_lost_too_fails_the_pull(lab, sites):
    cluster = await sites.empty_zot(lab, Zot)
    setup = await publish(cluster, "app:v1", index=False, pinned=True)
    await leave_only_manifests(cluster, setup)
    [layer] = setup.image.layers()
    [stored] = cluster.origin.volume.rglob(f"{layer.hex}/data")
    stored.unlink()
    for node in (cluster.puller, cluster.judge):
        with pytest.raises(PullError) as failure:
            await node.pull(setup.name)
        assert "Deadline Exceeded" not in str(failure.value)
