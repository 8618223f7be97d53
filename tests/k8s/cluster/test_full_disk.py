"""Spare copies on a node whose disk is nearly full, under a kubelet with the default thresholds."""

import asyncio

import pytest

from tests.integration.containerd.pinning import leased
from tests.k8s.cluster.cluster import MEGABYTE, START_S_MAX
from tests.k8s.cluster.nodes import DISK_BYTES, publish_runnable
from tests.lab.disk import fill_disk, used_percent
from tests.lab.process import CommandError
from tests.waiting import until

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image

COPIES_S_MAX = 600
EVICTION_INTERVAL_S = 10


async def test_spare_copies_evict_no_pod_and_go_with_the_chart(start_cluster, tmp_path):
    cluster = await start_cluster(1, as_installed=False)
    [tight], plane = cluster.nodes, cluster.plane
    app = await publish_runnable(cluster.registry, "lib/app:1", [MEGABYTE], tmp_path / "app")
    listed = await cluster.registry.publish("lib/nightly:1", [DISK_BYTES // 20])
    values = {"prefetch.copies": 1, "prefetch.copiesNodes[0]": tight.name, "prefetch.copiesImages[0]": listed.name}
    await cluster.install(**values, **{"seeding.service": False, "seeds[0]": f"{tight.node.address}:29993"})
    await cluster.ready()
    await cluster.deploy(app.name, replicas=1)

    async def has_copy():
        return listed.objects() <= (await leased(tight.node) or set()) & tight.node.content()

    async def has_disk_pressure():
        conditions = (await plane.get("node", tight.name))["status"]["conditions"]
        return any(each["type"] == "DiskPressure" and each["status"] == "True" for each in conditions)

    async def report_names_the_node():
        try:
            await cluster.command(tight, "images", "--at-risk")
        except CommandError as error:
            return f"do not fit on {tight.name}" in str(error)
        return False

    fill_disk(tight.disk, 76)
    await until(has_copy, COPIES_S_MAX)
    fill_disk(tight.disk, 84.3)  # the kubelet deletes unused images from here on
    await asyncio.sleep(1.5 * EVICTION_INTERVAL_S)
    assert await has_copy()
    assert used_percent(tight.disk) > 84

    for _ in range(40):  # other data grow by 4 % of the disk, which fits only without the copy
        fill_disk(tight.disk, used_percent(tight.disk) + 0.1)
        await asyncio.sleep(1)
    await asyncio.sleep(2.5 * EVICTION_INTERVAL_S)
    assert not await has_copy()
    assert app.objects() <= await leased(tight.node), "the running image comes first"
    assert not await has_disk_pressure()
    assert [pod["status"]["phase"] for pod in (await plane.get("pods", namespace="default"))["items"]] == ["Running"]
    assert cluster.registry.bytes_sent(*listed.layers()) < 2 * listed.size()
    await until(report_names_the_node, COPIES_S_MAX)

    await cluster.uninstall()
    assert await leased(tight.node) is None

    fill_disk(tight.disk, used_percent(tight.disk) + 5)  # what the copy would have done
    await until(has_disk_pressure, START_S_MAX)
