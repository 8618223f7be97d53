"""The chart is installed after the workload, on nodes that discard layers, and an outage follows."""

import json
import shlex

import pytest

from tests.k8s.cluster.cluster import MEGABYTE, START_S_MAX
from tests.k8s.cluster.nodes import SLEEP, publish_runnable
from tests.lab.process import CommandError
from tests.waiting import until

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


async def test_the_outage_report_is_true_for_a_workload_that_is_older_than_the_chart(lab, start_cluster, tmp_path):
    cluster = await start_cluster(0, as_installed=False)
    first, second, fresh = [await cluster.boot_node(discards_layers=True) for _ in range(3)]
    await cluster.join([first, second, fresh])
    old = await publish_runnable(cluster.registry, "lib/old:1", [MEGABYTE], tmp_path / "old")
    new = await publish_runnable(cluster.registry, "lib/new:1", [2 * MEGABYTE], tmp_path / "new")
    pinned = f"{old.name}@{old.root.digest}"
    assert await starts(cluster, first, "old", pinned)
    await first.node.collect_garbage()
    seed = f"{first.node.address}:29993"
    await cluster.install(**{"seeding.service": False, "seeds[0]": seed, "containerd.pinBytesMax": "25%"})
    await cluster.rolled_out()
    assert await starts(cluster, second, "new", new.name)

    async def coverage():
        rows = json.loads(await cluster.command(second, "images", "--json"))["running"]["images"]
        covered = {row["name"]: row["covered"] for row in rows}
        return new.name in covered and (covered[old.pinned], covered[new.name])

    assert await until(coverage) == (False, True)
    await cluster.registry.stop()
    assert not await starts(cluster, fresh, "old-fails", pinned)
    await cluster.plane.kubectl("delete", "pod", "old-fails")
    assert await starts(cluster, fresh, "new-moved", new.name)
    await cluster.registry.start()

    with pytest.raises(CommandError) as at_risk:
        await cluster.command(second, "images", "--at-risk")
    for line in str(at_risk.value).splitlines():
        if line.strip().startswith("skvaller prefetch"):
            await cluster.command(second, *shlex.split(line)[1:])
    assert "3 of 3 running images" in await cluster.command(second, "images", "--at-risk"), "with the agent's own"
    await cluster.registry.stop()
    assert await starts(cluster, fresh, "old-moved", pinned)


async def starts(cluster, node, name, image):
    """Create a pod on a node. Return True once it runs, or False once its pull has failed."""
    containers = [{"name": "main", "image": image, "command": [str(SLEEP), "infinity"]}]
    spec = {"nodeName": node.name, "hostNetwork": True, "terminationGracePeriodSeconds": 1, "containers": containers}
    metadata = {"name": name, "namespace": "default"}
    await cluster.plane.create({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})

    async def outcome():
        statuses = (await cluster.plane.get("pod", name, "default"))["status"].get("containerStatuses", ())
        states = [each["state"] for each in statuses]
        return [
            each for each in states if "running" in each or "ImagePull" in each.get("waiting", {}).get("reason", "")
        ]

    [state] = await until(outcome, START_S_MAX)
    return "running" in state
