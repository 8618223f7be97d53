"""The startup taint holds no node for ever, and an agent follows the labels of its Node."""

import pytest

from tests.k8s.cluster.cluster import MEGABYTE, START_S_MAX, TAINT
from tests.k8s.cluster.nodes import publish_runnable
from tests.k8s.cluster.startup import containers, is_tainted, until_logged, until_untainted
from tests.k8s.tools import CHART
from tests.waiting import until

TIMEOUT_S = 30

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


async def test_the_taint_is_removed_with_push_on_and_again_when_it_is_added_late(start_cluster):
    cluster = await start_cluster(0, as_installed=False)
    await cluster.add_nodes(1, TAINT)
    plane, [node] = cluster.plane, cluster.nodes
    await plane.kubectl("label", "node", node.name, "topology.kubernetes.io/zone-")
    values = {"push.enabled": True, "prefetch.copiesNodeSelector.pool": "system"}
    await cluster.install(startupTaint=TAINT, startupTaintTimeoutSeconds=0, **values)
    await until_untainted(cluster, node)

    await plane.kubectl("label", "node", node.name, "topology.kubernetes.io/zone=late-zone", "pool=system")
    await plane.kubectl("taint", "node", node.name, f"{TAINT}:NoSchedule")
    await until_untainted(cluster, node)
    await until_logged(cluster, node, "taint", ": removed\n", times=2)
    await until_logged(cluster, node, "agent", "this is a permanent node")
    assert "late-zone" in await cluster.command(node, "members")
    assert {each["restartCount"] for each in (await containers(cluster, node)).values()} == {0}


async def test_a_node_whose_agent_crashes_takes_pods_but_asks_no_registry_for_a_pushed_name(
    lab, start_cluster, tmp_path
):
    cluster = await start_cluster(0, as_installed=False)
    vendor = await lab.add_registry("vendor.test")
    namesake = await publish_runnable(vendor, "app:1", [MEGABYTE], tmp_path / "namesake")
    ordinary = await publish_runnable(cluster.registry, "web:1", [MEGABYTE], tmp_path / "ordinary")
    await cluster.add_nodes(1, TAINT)
    plane, [node] = cluster.plane, cluster.nodes

    # Only a running agent can tell which registries a pattern stands for, so the node stays tainted.
    values = {"push.enabled": True, "push.registries[0]": "vendor.*", "config": "prefetch_copys = 2"}
    await cluster.install(startupTaint=TAINT, startupTaintTimeoutSeconds=TIMEOUT_S, **values)
    await until_logged(cluster, node, "taint", "waiting without a time limit for the agent")
    assert await is_tainted(cluster, node)

    await cluster.helm("upgrade", "skvaller", CHART, "--reuse-values", f"--set=push.registries={{{vendor.name}}}")
    await until_untainted(cluster, node)
    await until_logged(cluster, node, "taint", "removed; gave up waiting for the agent")
    await until_logged(cluster, node, "agent", "prefetch_copys")
    await cluster.deploy(ordinary.name, replicas=1)

    await plane.kubectl("run", "pushed", f"--image={namesake.name}", '--overrides={"spec": {"hostNetwork": true}}')

    async def fails_at_the_agent():
        events = await plane.kubectl("get", "events", "--field-selector=involvedObject.name=pushed")
        return "127.0.0.1:29990: connect: connection refused" in events

    await until(fails_at_the_agent, START_S_MAX)
    assert not vendor.exchanges
