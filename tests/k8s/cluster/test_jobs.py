"""Job agents on a real pod network, behind a Service of kube-proxy. No plugin here enforces NetworkPolicies."""

import asyncio
from itertools import permutations
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest

from mirror.commands.demo.image_builder import build_image
from tests.k8s.cluster.cluster import MEGABYTE, START_S_MAX
from tests.k8s.cluster.nodes import _programs, publish_runnable
from tests.k8s.tools import CHART
from tests.lab.images import HERE
from tests.waiting import until

if TYPE_CHECKING:
    from tests.k8s.cluster.cluster import Cluster, Start

SKOPEO: Final = Path("/usr/bin/skopeo")

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


@pytest.fixture
async def cluster(start_cluster: Start, kubernetes_programs: Path) -> Cluster:
    """Two nodes with routed pod networks and kube-proxy."""
    cluster = await start_cluster(0, as_installed=False)
    await cluster.join([await cluster.boot_node(has_pod_network=True) for _ in range(2)])
    kubeconfig = cluster.plane.make_kubeconfig("kube-proxy", "system:masters")
    for each, other in permutations(cluster.nodes):
        node = each.node
        await node.run("ip", "route", "add", other.pod_subnet, "via", other.node.address)
        # The zeros keep kube-proxy from changing the conntrack settings, some of which are the whole machine's.
        untouched = [
            f"--conntrack-{name}=0" for name in ("max-per-core", "tcp-timeout-established", "tcp-timeout-close-wait")
        ]
        flags = (f"--kubeconfig={kubeconfig}", f"--hostname-override={node.name}", "--oom-score-adj=0", *untouched)
        await node.process("kube-proxy", [kubernetes_programs / "kube-proxy", *flags]).start()
    return cluster


async def test_a_job_pulls_and_pushes_through_the_service_and_a_deployment_runs_the_result(
    cluster: Cluster, tmp_path: Path
) -> None:
    plane, registry = cluster.plane, cluster.registry
    base = await publish_runnable(registry, "lib/base:1", [5 * MEGABYTE], tmp_path / "base")
    await asyncio.to_thread(build_image, tmp_path / "client", "client", {HERE: [_programs(SKOPEO)]})
    await registry.push(tmp_path / "client", "client", "lib/client:1")
    values = {"seeding.service": False, "seeds[0]": f"{cluster.nodes[0].node.address}:29993", "push.enabled": True}
    jobs = {"jobs.enabled": True, "jobs.registries[0]": registry.name, "jobs.pushNamespaces[0]": "default"}
    # The disks of these nodes are smaller than the default request.
    await cluster.install(**values, **jobs, **{"jobs.resources.requests.ephemeral-storage": "0Mi"})

    async def all_met() -> bool:
        return await cluster.members() == [3, 3]

    async def is_ready() -> bool:
        return bool((await plane.get("deployment", "skvaller-jobs"))["status"].get("readyReplicas") == 2)

    async def has_ended() -> bool:
        return (await plane.get("pod", "job", "default"))["status"]["phase"] in {"Succeeded", "Failed"}

    try:
        await until(all_met, START_S_MAX)
        await until(is_ready, START_S_MAX)
    except TimeoutError:
        raise AssertionError(await plane.kubectl("--namespace=skvaller", "describe", "pods")) from None
    in_job_agent = ("--namespace=skvaller", "exec", "deploy/skvaller-jobs", "--container=agent", "--")
    assert (await plane.kubectl(*in_job_agent, "id", "-u")).strip() == "65532"
    token = (await plane.kubectl(*in_job_agent, "skvaller", "token")).strip()
    service = (await plane.get("service", "skvaller-jobs"))["spec"]["clusterIP"]

    async def is_routed() -> bool:
        rules = [await each.node.run("iptables", "-t", "nat", "-S") for each in cluster.nodes]
        return all(f"-d {service}/32" in each for each in rules)

    await until(is_routed, START_S_MAX)  # kube-proxy adds these rules once the Service has endpoints
    command = [
        *(str(SKOPEO), "--insecure-policy", "copy", "--preserve-digests"),
        *("--src-tls-verify=false", "--dest-tls-verify=false", f"--dest-creds=ci:{token}"),
        *(f"docker://{service}:29989/{base.name}", f"docker://{service}:29988/skvaller.internal/app:1"),
    ]
    container = {"name": "job", "image": f"{registry.name}/lib/client:1", "command": command}
    spec = {"restartPolicy": "Never", "containers": [container]}
    await plane.create({"kind": "Pod", "metadata": {"name": "job", "namespace": "default"}, "spec": spec})
    await until(has_ended, START_S_MAX)
    log = await plane.kubectl("--namespace=default", "logs", "job")
    assert (await plane.get("pod", "job", "default"))["status"]["phase"] == "Succeeded", log

    await plane.kubectl("--namespace=skvaller", "scale", "deploy/skvaller-jobs", "--replicas=0")
    await until(cluster.all_met, START_S_MAX)
    await registry.stop()
    await cluster.deploy("skvaller.internal/app:1", 2)

    await cluster.uninstall()
    assert not any((each.node.certs_d / "skvaller.internal").exists() for each in cluster.nodes)


async def test_the_manuals_rotation_reaches_job_agents_and_a_second_node_pool(cluster: Cluster, tmp_path: Path) -> None:
    plane, registry, (first, second) = cluster.plane, cluster.registry, cluster.nodes
    for each in cluster.nodes:
        await plane.kubectl("label", "node", each.name, f"pool={each.name}")
    shared = {
        "image.repository": f"{registry.name}/skvaller",
        "registries[0].name": registry.name,
        "registries[0].url": registry.url,
        "seeding.service": False,
        "seeds": f"{{{first.node.address}:29993,{second.node.address}:29993}}",
        "push.enabled": True,
    }
    jobs = {
        "jobs.enabled": True,
        "jobs.replicas": 1,
        "jobs.registries[0]": registry.name,
        "jobs.pushNamespaces[0]": "default",
        "jobs.resources.requests.ephemeral-storage": "0Mi",
    }
    await cluster.install(**shared, **jobs, **{"nodeSelector.pool": first.name})
    await cluster.ready()
    pool = shared | {"nodeSelector.pool": second.name, "secret.existingSecret": "skvaller"}
    await cluster.helm("install", "skvaller-pool", CHART, *(f"--set={name}={value}" for name, value in pool.items()))
    service = (await plane.get("service", "skvaller-jobs"))["spec"]["clusterIP"]
    listeners = [(first, "127.0.0.1:29990"), (second, "127.0.0.1:29990"), (first, f"{service}:29988")]

    async def read_token() -> str:
        return (
            await plane.kubectl("-n=skvaller", "exec", "ds/skvaller", "-c=agent", "--", "skvaller", "token")
        ).strip()

    async def upload_statuses(token: str) -> list[str]:
        curl = f"curl -s -m 10 -o /dev/null -w '%{{http_code}}' -X POST -u 'ci:{token}'"
        return [
            await each.node.run("sh", "-c", f"{curl} http://{address}/v2/skvaller.internal/app/blobs/uploads/ || true")
            for each, address in listeners
        ]

    async def all_met_and_accept(token: str) -> bool:
        return await cluster.members() == [2, 2] and await upload_statuses(token) == ["202"] * 3

    old = await read_token()
    await until(lambda: all_met_and_accept(old), START_S_MAX)

    await cluster.follow("guides/maintenance.md", "Rotate the secret", tmp_path)

    new = await read_token()
    await until(lambda: all_met_and_accept(new), START_S_MAX)
    assert await upload_statuses(old) == ["401"] * 3
