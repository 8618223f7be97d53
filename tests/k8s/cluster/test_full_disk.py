"""Pins on a node whose disk is nearly full, under a kubelet with the default thresholds or with Karpenter's."""

import asyncio
import os
import re
import time

import pytest

from tests.integration.containerd.pinning import leased
from tests.k8s.chart_objects import yaml
from tests.k8s.cluster.cluster import AGENT, MEGABYTE, START_S_MAX, code_block
from tests.k8s.cluster.control_plane import API_PORT
from tests.k8s.cluster.nodes import DISK_BYTES, publish_runnable
from tests.k8s.image import build_image, export_image
from tests.k8s.tools import CHART
from tests.k8s.tutorial import AUTOSCALER_VALUES, pasted_values, with_additions
from tests.lab.disk import fill_disk, used_percent
from tests.lab.process import CommandError
from tests.lifecycle.versions import V0_9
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


async def test_the_pins_of_running_images_leave_space_for_bursts_of_writes_as_with_0_9(start_cluster, tmp_path):
    await asyncio.to_thread(lambda: export_image(tmp_path / "image", build_image(commit=V0_9)))
    cluster = await start_cluster(0, as_installed=False)
    await cluster.registry.push(tmp_path / "image", "agent", "skvaller:old")
    old, new, eks = nodes = [await cluster.boot_node(discards_layers=True) for _ in range(3)]
    plane, eks.kubelet_settings = cluster.plane, EKS
    await cluster.join(nodes)
    values = {"containerd.pinBytesMax": "25%", "seeding.service": False, "seeds[0]": f"{new.node.address}:29993"}
    await cluster.install(readNode=True, maxUnavailable=3, **values)
    await cluster.rolled_out()
    app = await publish_runnable(cluster.registry, "lib/app:1", [DISK_BYTES // 300] * 21, tmp_path / "app")
    await cluster.deploy(app.name, replicas=3)

    async def runs_the_old_agent():
        statuses = (await cluster.agents())[old.name]["status"]["containerStatuses"]
        return any(each["image"].endswith(":old") and each["ready"] for each in statuses)

    async def pins_are_ranked():
        return str(app.root.digest) in await eks.node.ctr("content", "ls", "-q", 'labels."io.skvaller.rank"~="runs=1"')

    await until(pins_are_ranked, START_S_MAX)
    # An agent reads the age of its layers when it starts.
    for file in (file for each in nodes for file in each.node.content_dir.glob("blobs/*/*")):
        os.utime(file, (time.time(), file.stat().st_mtime - 3600))
    await plane.kubectl("-n=skvaller", "rollout", "restart", "daemonset/skvaller")
    await cluster.rolled_out()
    pod = (await cluster.agents())[old.name]["metadata"]["name"]
    await plane.kubectl("-n=skvaller", "set", "image", f"pod/{pod}", f"agent={cluster.registry.name}/skvaller:old")
    await until(runs_the_old_agent, START_S_MAX)

    for node, percent in ((old, 84.6), (new, 84.6), (eks, 85.8)):
        await node.node.collect_garbage()
        fill_disk(node.disk, percent)
    await asyncio.sleep(EVICTION_INTERVAL_S)
    assert app.objects() <= await leased(eks.node) & eks.node.content(), "only unused images go at 85 %"

    for percent_per_s in (0.6, 5):  # 0.6 is 120 MB/s on a disk of 20 GB
        await until(lambda: max(used_percent(old.disk), used_percent(new.disk)) < 83.75, START_S_MAX)
        await until(lambda: used_percent(eks.disk) < 86.05, START_S_MAX)
        peaks = await asyncio.gather(*map(burst, nodes, (1.2, 1.2, 3), [percent_per_s] * 3, strict=False))
        assert all(peak < threshold for peak, threshold in zip(peaks, (85, 85, 90), strict=True)), peaks
        await asyncio.sleep(EVICTION_INTERVAL_S)
    assert await phases(plane) == ["Running"] * 3
    assert not any([await has_disk_pressure(plane, each) for each in nodes])


async def burst(node, percent, percent_per_s):
    """Write this much of the disk at this rate, and return the disk's highest usage."""
    began, written, peak = time.monotonic(), 0, 0
    with (node.disk / f"burst-{began}").open("wb") as file:
        while written < percent:
            await asyncio.sleep(0.02)
            written = min(percent, (time.monotonic() - began) * percent_per_s)
            os.posix_fallocate(file.fileno(), 0, int(DISK_BYTES * written / 100))
            peak = max(peak, used_percent(node.disk))
    return peak


def tutorial_values(cluster):
    """The tutorial's values for an autoscaler, with the lab's addresses. The lab's registry needs no login."""
    url, registry = f"https://{cluster.plane.address}:{API_PORT}", cluster.registry
    pasted = pasted_values("eks", f"{registry.name}/{AGENT}", has_provider=False)
    return with_additions(pasted, url, AUTOSCALER_VALUES) | {
        "registries": [{"name": registry.name, "url": registry.url}]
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
