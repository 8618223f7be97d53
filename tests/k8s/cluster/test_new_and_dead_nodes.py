"""Nodes that join during an outage or die before an uninstall, as they do under an autoscaler."""

from typing import TYPE_CHECKING, Final

import pytest
from google.protobuf.unknown_fields import UnknownFieldSet

from mirror.version import installed_version
from tests.k8s.cluster.cluster import AGENT, MEGABYTE, START_S_MAX, TAINT, kill_agent
from tests.k8s.cluster.nodes import PAUSE, publish_runnable
from tests.k8s.tools import CHART
from tests.lab.api.cri_pb2 import ListImagesRequest, ListImagesResponse
from tests.lab.process import run
from tests.lifecycle.versions import V0_16, source
from tests.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from tests.k8s.cluster.cluster import Start
    from tests.k8s.cluster.nodes import KubeNode
    from tests.lab import Lab

UNINSTALL_S_MAX: Final = 60
"""With the default hosts.cleanupSeconds of 30."""
PINNED_FIELD: Final = 8
"""The number of the field `pinned` in the CRI's message `Image`."""

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


async def test_new_nodes_run_their_pods_during_an_outage_if_they_can_get_the_agents_image(
    lab: Lab, start_cluster: Start, tmp_path: Path
) -> None:
    cluster = await start_cluster(1, as_installed=False)
    workloads = await lab.add_registry("workloads.test")
    seed = f"{cluster.nodes[0].node.address}:29993"
    await cluster.install(**{"seeding.service": False, "seeds[0]": seed, "startupTaint": TAINT})
    await cluster.rolled_out()
    app = await publish_runnable(workloads, "lib/app:1", [MEGABYTE], tmp_path / "app")
    await cluster.deploy(app.name, replicas=1)
    await workloads.stop()

    # The agent's image is in another registry. This node has never pulled.
    await cluster.add_nodes(1, TAINT)
    await cluster.plane.kubectl("scale", "--replicas=2", "deployment/tests")
    await cluster.deployed(2)

    # The agent's image is preloaded and pinned, and all registries are down.
    preloaded, agent = await cluster.boot_node(), f"{cluster.registry.name}/{AGENT}"
    await preloaded.node.pull(f"{cluster.registry.name}/{PAUSE}")
    await preloaded.node.pull(agent, via="ctr")
    assert not await is_pinned(preloaded, agent)
    await preloaded.node.ctr("images", "label", agent, "io.cri-containerd.pinned=pinned")
    await until(lambda: is_pinned(preloaded, agent))
    await cluster.registry.stop()
    await cluster.join([preloaded], TAINT)
    await cluster.plane.kubectl("scale", "--replicas=3", "deployment/tests")
    await cluster.deployed(3)


async def test_an_upgraded_release_is_uninstalled_despite_a_dead_node_whose_leases_expire(
    start_cluster: Start, tmp_path: Path
) -> None:
    cluster = await start_cluster(2, as_installed=False)
    plane, (alive, dead) = cluster.plane, cluster.nodes
    before = cluster.certs()
    app = await publish_runnable(cluster.registry, "lib/app:1", [MEGABYTE], tmp_path / "app")
    await cluster.deploy(app.name, replicas=2)
    for each in cluster.nodes:  # the lease of an earlier release
        await each.node.ctr("leases", "create", "--id=skvaller", "--expires=0")
        assert await expires(each) == {"skvaller": False}
    values = {"seeding.service": False, "seeds[0]": f"{alive.node.address}:29993", "containerd.pinBytesMax": "25%"}
    values["image.tag"] = installed_version()  # the registry has only the current agent
    await cluster.install(source(V0_16, tmp_path) / "k8s" / "chart", **values)
    await cluster.ready()
    await cluster.helm("upgrade", "skvaller", CHART, "--reuse-values")
    await cluster.rolled_out()

    await run("ip", "link", "set", dead.node.link, "down")
    await dead.kubelet.kill()
    await kill_agent(dead)

    async def is_unreachable() -> bool:
        taints = (await plane.get("node", dead.name))["spec"].get("taints", [])
        return any(taint["key"] == "node.kubernetes.io/unreachable" for taint in taints)

    await until(is_unreachable, START_S_MAX)
    await cluster.helm("uninstall", "skvaller", timeout_s=UNINSTALL_S_MAX)
    await until(lambda: cluster.certs()[alive.name] == before[alive.name], START_S_MAX)
    assert not (await plane.get("jobs"))["items"]
    assert [await expires(each) for each in cluster.nodes] == [{}, {"skvaller": True}]


async def is_pinned(node: KubeNode, name: str) -> bool:
    """Whether containerd tells the kubelet never to collect an image."""
    images = (await node.node.cri("ListImages", ListImagesRequest(), ListImagesResponse)).images
    fields = [field for image in images if name in image.repo_tags for field in UnknownFieldSet(image)]
    return any(field.field_number == PINNED_FIELD and field.data for field in fields)


async def expires(node: KubeNode) -> dict[str, bool]:
    """Whether each of the agent's leases on a node has an expiry time."""
    rows = (await node.node.ctr("leases", "list")).splitlines()
    return {row.split()[0]: "gc.expire" in row for row in rows if row.startswith("skvaller")}
