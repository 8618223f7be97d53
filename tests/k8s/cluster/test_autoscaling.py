"""The guide "New nodes", on nodes that imitate EKS. ECR's name leads to the lab's registry."""

import asyncio
import json

import pytest

from tests.k8s.cluster.build import kubernetes
from tests.k8s.cluster.cluster import MEGABYTE, START_S_MAX
from tests.k8s.cluster.control_plane import API_PORT
from tests.k8s.cluster.nodes import SLEEP, publish_runnable
from tests.k8s.test_chart import yaml
from tests.k8s.tools import CHART, ROOT
from tests.lab import Login
from tests.lab.credential_provider import CredentialProvider
from tests.lab.process import CommandError
from tests.waiting import until

GUIDE, SECTION = "guides/new-nodes.md", "Set up an autoscaled cluster"
ECR = "000000000000.dkr.ecr.test-1.amazonaws.com"
PROVIDERS, PROVIDER = "/etc/eks/image-credential-provider", "ecr-credential-provider"
COPIES_S_MAX = 480
"""Less than the ten minutes after which a failed copy is retried."""

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


@pytest.mark.parametrize("status", [503, 401])
async def test_a_new_node_replaces_a_dead_one_and_rolls_back_while_the_registry_and_the_provider_fail(
    lab, start_cluster, tmp_path, status
):
    cluster = await start_cluster(0, as_installed=False)
    plane, ecr = cluster.plane, await lab.add_registry(ECR, Login("AWS", "short-lived", "basic"))
    provider = CredentialProvider(tmp_path / "provider", {ECR: ("AWS", "short-lived")}, PROVIDER)
    provider.path.with_name("config.json").write_text(json.dumps(provider.kubelet_config()))
    proxy, api, old, new = [
        await publish_runnable(ecr, name, [MEGABYTE], tmp_path / name.replace(":", "-"))
        for name in ("kube-proxy:1", "api:1", "web:1", "web:2")
    ]

    # The workloads run before the chart is installed, and never on the lasting node. The cluster has no DNS.
    lasting, worker = [await boot_cloud_node(cluster, provider) for _ in range(2)]
    await cluster.join([lasting], "CriticalAddonsOnly")
    await cluster.join([worker])
    await create(plane, "DaemonSet", "kube-proxy", proxy, {"operator": "Exists"})
    impatient = {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute", "tolerationSeconds": 1}
    for name, image in {"api": api, "web": old}.items():
        await create(plane, "Deployment", name, image, impatient)
    for node, images in {lasting: [proxy], worker: [proxy, api, old]}.items():
        await until_running(plane, node, *images)
        await node.node.collect_garbage()
        assert all(node.node.content().isdisjoint(each.layers()) for each in images)

    values = yaml.safe_load((ROOT / "docs" / GUIDE).read_text().split("```")[1].removeprefix("yaml"))
    values["image"]["repository"] = f"{cluster.registry.name}/skvaller"
    values["apiServer"] = (await plane.kubectl("cluster-info")).splitlines()[0].split()[-1]
    values["prefetch"]["copiesNodes"] = [lasting.name]
    (tmp_path / "values.yaml").write_text(yaml.safe_dump(values))
    await cluster.helm("install", "skvaller", CHART, "--create-namespace", f"--values={tmp_path}/values.yaml")
    await cluster.rolled_out()
    with pytest.raises(CommandError, match="kube-proxy"):
        await cluster.follow(GUIDE, SECTION, tmp_path, block=2)
    await until_copied(lasting, proxy, api, old)
    await plane.kubectl("set", "image", "deployment/web", f"main={new.name}")
    await until_copied(lasting, new)
    await cluster.follow(GUIDE, SECTION, tmp_path, block=2)

    provider.fail()
    with ecr.refusing(status, {"WWW-Authenticate": 'Basic realm="ecr"'} if status == 401 else {}):
        await worker.power_off()
        fresh = await boot_cloud_node(cluster, provider)
        await fresh.join(kubernetes() / "kubelet", lab.gateway, values["startupTaint"])
        await until_running(plane, fresh, proxy)
        await fresh.start_network()
        await until_running(plane, fresh, api, new)
        await plane.kubectl("rollout", "undo", "deployment/web")
        await until_running(plane, fresh, old)


async def test_old_and_new_agents_meet_while_api_server_is_turned_on_and_off(start_cluster, dns):
    cluster = await start_cluster(2, as_installed=False)
    early, late = cluster.nodes
    await dns.start()
    await cluster.install(maxUnavailable=2)
    await cluster.rolled_out()
    for url in (f"https://{cluster.plane.address}:{API_PORT}", ""):
        await late.kubelet.stop()  # its old agent keeps running
        before = (await cluster.agents())[early.name]["metadata"]["uid"]
        stored_members = early.disk / "skvaller" / "epoch.met"
        await until(stored_members.exists)
        stored_members.unlink()  # as on a node that joins during the rollout
        await cluster.helm("upgrade", "skvaller", CHART, "--reuse-values", f"--set=apiServer={url}")

        async def is_replaced(before=before):
            pod = (await cluster.agents()).get(early.name)
            return pod and pod["metadata"]["uid"] != before and pod["status"]["phase"] == "Running"

        await until(slowly(is_replaced), START_S_MAX)
        await until(slowly(cluster.all_met), START_S_MAX)
        await late.kubelet.start()
        await cluster.rolled_out()


async def boot_cloud_node(cluster, provider):
    """A machine that discards layers, and whose kubelet will use the provider."""
    node = await cluster.boot_node(discards_layers=True)
    await node.inside("mount", "--mkdir", "--bind", provider.path.parent, PROVIDERS)
    node.kubelet_flags += [
        f"--image-credential-provider-bin-dir={PROVIDERS}",
        f"--image-credential-provider-config={PROVIDERS}/config.json",
    ]
    return node


async def create(plane, kind, name, image, toleration):
    """Create a DaemonSet or a Deployment whose pods only sleep."""
    containers = [{"name": "main", "image": image.name, "command": [str(SLEEP), "infinity"]}]
    pod = {"hostNetwork": True, "terminationGracePeriodSeconds": 1, "tolerations": [toleration]}
    template = {"metadata": {"labels": {"app": name}}, "spec": pod | {"containers": containers}}
    spec = {"selector": {"matchLabels": {"app": name}}, "template": template}
    await plane.create({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})


async def until_running(plane, node, *images):
    """Wait until containers on a node run these images, with the digests that the registry has for them."""

    async def are_running():
        pods = (await plane.get("pods", namespace="default"))["items"]
        here = [pod["status"] for pod in pods if pod["spec"].get("nodeName") == node.name]
        running = {each["imageID"] for pod in here for each in pod.get("containerStatuses", ()) if each["ready"]}
        return running >= {each.pinned for each in images}

    try:
        await until(slowly(are_running), START_S_MAX)
    except TimeoutError:
        pytest.fail(await plane.kubectl("get", "events", "--all-namespaces", "--field-selector=type=Warning"))


async def until_copied(node, *images):
    """Wait until a node holds all objects of these images."""
    objects = set().union(*(each.objects() for each in images))
    await until(slowly(lambda: asyncio.to_thread(lambda: objects <= node.node.content())), COPIES_S_MAX)


def slowly(condition):
    """Add a pause to each poll of a condition that takes minutes, which leaves the CPU to the cluster."""

    async def poll():
        await asyncio.sleep(2)
        return await condition()

    return poll
