"""The pod's containers, which start together, through an upgrade, a reboot and wrong values."""

import asyncio
import re

import pytest

from tests.k8s.cluster.cluster import MEGABYTE, START_S_MAX, TAINT
from tests.k8s.cluster.nodes import publish_runnable
from tests.k8s.cluster.startup import containers, is_tainted, until_logged, until_untainted
from tests.k8s.image import build_image, export_image
from tests.k8s.tools import CHART
from tests.lab.process import run
from tests.lifecycle.versions import V0_16, source
from tests.waiting import until

READ_ONLY = "/etc/containerd/read-only"
LEASE = {"seeding.service": False, "seeding.lease": True}

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


async def test_an_upgrade_that_keeps_the_last_image_serves_a_new_node_and_a_rebooted_one(start_cluster, tmp_path):
    await asyncio.to_thread(lambda: export_image(tmp_path / "image", build_image(None, V0_16)))
    cluster = await start_cluster(1, as_installed=False)
    await cluster.registry.push(tmp_path / "image", "agent", "skvaller:old")
    [first], before = cluster.nodes, cluster.certs()
    values = {"image.tag": "old", "startupTaint": TAINT, "push.enabled": True, "hosts.cleanupSeconds": 15}
    await cluster.install(source(V0_16, tmp_path) / "k8s" / "chart", **values, **LEASE)
    await cluster.ready()
    token = await cluster.command(first, "token")
    await cluster.helm("upgrade", "skvaller", CHART, "--reuse-values")
    await cluster.add_nodes(1, TAINT)
    await cluster.rolled_out()
    assert not any("initContainers" in pod["spec"] for pod in (await cluster.agents()).values())
    times = await cluster.follow("guides/autoscaling.md", "Find out whether pods start first", tmp_path)
    assert re.search(rf"{first.name} +\S+Z +\S+Z", times)
    app = await publish_runnable(cluster.registry, "lib/app:1", [MEGABYTE], tmp_path / "app")
    await cluster.load(app, "skvaller.internal/app:1")
    await cluster.deploy("skvaller.internal/app:1", replicas=2)

    # Some systems also reset /etc at each boot.
    hosts = first.node.certs_d / "skvaller.internal" / "hosts.toml"
    await first.power_off()
    hosts.unlink()
    hosts.parent.rmdir()
    await first.inside("sh", "-c", "findmnt -lno TARGET -t tmpfs | grep ^/var/lib/kubelet/pods/ | xargs umount")
    await cluster.plane.kubectl("taint", "node", first.name, f"{TAINT}:NoSchedule")
    await run("ip", "link", "set", first.node.link, "up")
    await first.node.containerd.restart()
    await first.node.ready()
    await first.kubelet.start()
    await until_untainted(cluster, first)
    assert hosts.exists()
    await cluster.rolled_out()
    assert await cluster.command(first, "token") == token

    await cluster.uninstall()
    assert cluster.certs()[first.name] == before[first.name]


async def test_a_wrong_certs_dir_stops_the_rollout_and_keeps_pushed_names_from_an_unconfigured_node(start_cluster):
    cluster = await start_cluster(2, as_installed=False)
    values = {"push.enabled": True, "push.registries[0]": "vendor.test"}
    await cluster.install(**values, **LEASE)
    await cluster.rolled_out()
    for node in cluster.nodes:
        assert {each["restartCount"] for each in (await containers(cluster, node)).values()} == {0}
        await node.inside("mount", "--mkdir", "--types=tmpfs", "--options=ro", "tmpfs", READ_ONLY)
    old_pods = {name: pod["metadata"]["uid"] for name, pod in (await cluster.agents()).items()}
    await cluster.plane.kubectl("taint", "node", "--all", f"{TAINT}:NoSchedule")
    wrong = f"--set=hosts.certsDir={READ_ONLY},startupTaint={TAINT},startupTaintTimeoutSeconds=1"
    await cluster.helm("upgrade", "skvaller", CHART, "--reuse-values", wrong)

    async def failing_nodes():
        statuses = {node: (await containers(cluster, node)).get("hosts", {}) for node in cluster.nodes}
        return [node for node, hosts in statuses.items() if hosts.get("restartCount", 0) >= 3]

    await until(failing_nodes, START_S_MAX)
    [failing] = await failing_nodes()
    assert "hosts.certsDir cannot be written" in str((await containers(cluster, failing))["hosts"])
    pods = await cluster.agents()
    assert [name for name, uid in old_pods.items() if pods[name]["metadata"]["uid"] != uid] == [failing.name]
    assert await is_tainted(cluster, failing)

    await cluster.helm("upgrade", "skvaller", CHART, "--reuse-values", "--set=push.enabled=false")
    await until_untainted(cluster, failing)
    await until_logged(cluster, failing, "taint", "gave up waiting for the container 'hosts'")
