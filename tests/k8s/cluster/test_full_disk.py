"""Pins on a node whose disk is nearly full, under a kubelet with the default thresholds or with Karpenter's."""

import asyncio
import re

import pytest

from tests.integration.containerd.pinning import leased
from tests.k8s.cluster.cluster import MEGABYTE, START_S_MAX, TUTORIAL, code_block
from tests.k8s.cluster.control_plane import API_PORT
from tests.k8s.cluster.nodes import DISK_BYTES, publish_runnable
from tests.k8s.test_chart import yaml
from tests.k8s.tools import CHART
from tests.lab.disk import fill_disk, used_percent
from tests.lab.process import CommandError
from tests.waiting import until

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image

COPIES_S_MAX = 600
EVICTION_INTERVAL_S = 10
GRACE_S = 90
EKS = {"evictionHard": {"nodefs.available": "10%", "nodefs.inodesFree": "5%"}}
KARPENTER = EKS | {
    "evictionSoft": {"nodefs.available": "15%"},
    "evictionSoftGracePeriod": {"nodefs.available": f"{GRACE_S}s"},
}
"""The thresholds for disk space in Karpenter's example EC2NodeClass."""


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

    await grow(tight, 4)  # that fits only without the copy
    await asyncio.sleep(2.5 * EVICTION_INTERVAL_S)
    assert not await has_copy()
    assert app.objects() <= await leased(tight.node), "the running image comes first"
    assert not await has_disk_pressure(plane, tight)
    assert await phases(plane) == ["Running"]
    assert cluster.registry.bytes_sent(*listed.layers()) < 2 * listed.size()
    await until(report_names_the_node, COPIES_S_MAX)

    await cluster.uninstall()
    assert await leased(tight.node) is None

    fill_disk(tight.disk, used_percent(tight.disk) + 5)  # what the copy would have done
    await until(lambda: has_disk_pressure(plane, tight), START_S_MAX)


async def test_a_worker_with_karpenters_soft_eviction_and_the_tutorials_values_keeps_its_pods(start_cluster, tmp_path):
    cluster = await start_cluster(0, as_installed=False)
    plane, values = cluster.plane, tutorial_values(cluster)
    lasting, worker = [await cluster.boot_node(discards_layers=True, has_pod_network=True) for _ in range(2)]
    lasting.labels |= values["prefetch"]["copiesNodeSelector"]
    lasting.kubelet_settings = EKS | yaml.safe_load(code_block("concepts/disk-space.md", "Spare copies", 0))
    worker.kubelet_settings = KARPENTER
    await cluster.join([lasting], "CriticalAddonsOnly")
    await cluster.join([worker])
    app = await publish_runnable(cluster.registry, "lib/app:1", [DISK_BYTES // 100] * 5, tmp_path / "app")

    async def apply(**more):
        (file := tmp_path / "values.yaml").write_text(yaml.safe_dump(values | more))
        await cluster.helm("upgrade", "--install", "skvaller", CHART, "--create-namespace", f"--values={file}")
        await cluster.rolled_out()

    async def doctor_says(node, pattern):
        try:
            findings = await cluster.command(node, "doctor")
        except CommandError as error:
            findings = str(error)
        return re.search(pattern, findings)

    await apply()
    await cluster.deploy(app.name, replicas=1)
    await until(lambda: doctor_says(worker, "ok +thresholds: .* 84.7 %.* kubelet's evictionSoft"), START_S_MAX)
    await until(lambda: doctor_says(lasting, "ok +thresholds: .* 88 %.* evictionHard.*\n.* 75 %"), START_S_MAX)
    await worker.node.collect_garbage()
    fill_disk(worker.disk, 83)
    await asyncio.sleep(EVICTION_INTERVAL_S)
    assert app.objects() <= await leased(worker.node) & worker.node.content()

    await grow(worker, 4)  # the platform's value would keep all pins, and the disk at 87 %
    await asyncio.sleep(GRACE_S + 2.5 * EVICTION_INTERVAL_S)
    assert await phases(plane) == ["Running"]
    assert not await has_disk_pressure(plane, worker)
    assert used_percent(worker.disk) < 85

    fill_disk(worker.disk, 70)
    await apply(diskFreeMin="12%", hosts={"enabled": False})
    assert await doctor_says(worker, "warning +thresholds: .* your disk_free_min")
    assert await leased(worker.node)
    await cluster.uninstall()
    assert [await leased(each.node) for each in cluster.nodes] == [None, None]

    fill_disk(worker.disk, 87)  # what the pins would have done
    await until(lambda: has_disk_pressure(plane, worker), START_S_MAX)


def tutorial_values(cluster):
    """The tutorial's values with the lab's addresses. The lab's registry needs no login."""
    values, registry = yaml.safe_load(code_block(TUTORIAL, "Install", 0)), cluster.registry
    del values["prefetch"]["provider"]
    values.pop("registryPullSecret", None)
    return values | {
        "image": {"repository": f"{registry.name}/skvaller"},
        "registries": [{"name": registry.name, "url": registry.url}],
        "apiServer": f"https://{cluster.plane.address}:{API_PORT}",
    }


async def grow(node, percent):
    """Let other data grow by this much of the disk."""
    for _ in range(10 * percent):
        fill_disk(node.disk, used_percent(node.disk) + 0.1)
        await asyncio.sleep(1)


async def has_disk_pressure(plane, node):
    conditions = (await plane.get("node", node.name))["status"]["conditions"]
    return any(each["type"] == "DiskPressure" and each["status"] == "True" for each in conditions)


async def phases(plane):
    return [pod["status"]["phase"] for pod in (await plane.get("pods", namespace="default"))["items"]]
