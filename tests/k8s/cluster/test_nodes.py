"""Three nodes with kubelets and the chart on them: from the installation to the last trace of it."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import os
import re
import secrets
import shutil
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

import pytest
import yaml

from mirror.p2p.discovery.election import LEASE_DURATION_S
from mirror.version import installed_version
from tests.integration.prefetch.progress import staged
from tests.k8s.cluster.build import coredns
from tests.k8s.cluster.nodes import (
    CERTS_D,
    CHECKSUM,
    DISK_BYTES,
    PAUSE,
    SLEEP,
    VALUES,
    KubeNode,
    publish_pause,
    publish_runnable,
)
from tests.k8s.image import built_image, export_image
from tests.k8s.tools import CHART, ROOT, helm, helm_program
from tests.lab import PullError
from tests.lab.process import CommandError, Process, run
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator
    from pathlib import Path

    from tests.k8s.cluster.control_plane import ControlPlane
    from tests.lab import Image, Lab, Registry

MEGABYTE: Final = 1_000_000
METRICS_PORT: Final = 29994
START_S_MAX: Final = 240
UNINSTALL_S_MAX: Final = 180
API_SERVER_AWAY_S: Final = 60
COPIES_MAX: Final = 1.05
AGENT: Final = f"skvaller:{installed_version()}"
EVICTION_INTERVAL_S: Final = 10
TAINT: Final = "skvaller.example/starting"

pytestmark = pytest.mark.timeout(5400)  # the first test builds Kubernetes, CoreDNS, helm and the image


class Cluster:
    """Three nodes and a registry with the agent's image."""

    def __init__(
        self, plane: ControlPlane, registry: Registry, add_nodes: Callable[[int, str], Awaitable[list[KubeNode]]]
    ) -> None:
        self.plane = plane
        self.registry = registry
        self.nodes: list[KubeNode] = []
        self._add_nodes = add_nodes

    async def add_nodes(self, count: int, taint: str = "") -> None:
        """More nodes, which register with this taint; returns when they are ready."""
        self.nodes += await self._add_nodes(count, taint)

        async def ready() -> bool:
            listed = (await self.plane.get("nodes"))["items"]
            conditions = [condition for node in listed for condition in node["status"].get("conditions", [])]
            return [part["status"] for part in conditions if part["type"] == "Ready"] == ["True"] * len(self.nodes)

        try:
            await until(ready, START_S_MAX)
        except TimeoutError:
            self.plane.check()
            logs = "\n".join(process.log() for node in self.nodes for process in (node.kubelet, node.node.containerd))
            raise AssertionError(f"the nodes are not ready:\n{logs}") from None
        self.plane.check()

    async def helm(self, *arguments: str | Path, timeout_s: float = START_S_MAX) -> None:
        """Run helm on the release's namespace."""
        flags = ("--namespace=skvaller", f"--kubeconfig={self.plane.kubeconfig}")
        await asyncio.to_thread(helm, *arguments, *flags, timeout_s=timeout_s)

    async def install(self, **values: object) -> None:
        """Install the chart, and wait for nothing. A value that is None is left out."""
        everything = VALUES | {"image.repository": f"{self.registry.name}/skvaller"} | values
        everything |= {"registries[0].name": self.registry.name, "registries[0].url": self.registry.url}
        flags = [f"--set={name}={value}" for name, value in everything.items() if value is not None]
        await self.helm("install", "skvaller", CHART, "--create-namespace", *flags)

    async def ready(self) -> None:
        """Wait until the DaemonSet is ready."""
        status = ("rollout", "status", "daemonset/skvaller", f"--timeout={START_S_MAX}s")
        await run("kubectl", f"--kubeconfig={self.plane.kubeconfig}", "-n=skvaller", *status, timeout_s=START_S_MAX + 5)

    async def rolled_out(self) -> None:
        """Wait until the DaemonSet is ready and all agents have met."""
        await self.ready()
        await until(self.all_met, START_S_MAX)

    async def all_met(self) -> bool:
        """Whether each agent sees all others."""
        return await self.members() == [len(self.nodes) - 1] * len(self.nodes)

    async def members(self) -> list[int]:
        """How many others each agent sees; -1 for one that does not answer."""
        numbers = []
        for node in self.nodes:
            try:
                url = f"http://{node.node.address}:{METRICS_PORT}/metrics"
                page = await run("curl", "--silent", "--max-time", "5", url)
            except CommandError:
                page = ""
            found = re.search(r"^skvaller_gossip_members_normal (\d+)", page, re.MULTILINE)
            numbers.append(int(found[1]) if found else -1)
        return numbers

    async def agents(self) -> dict[str, Any]:
        """The agents' pods by the names of their nodes."""
        pods = (await self.plane.get("pods"))["items"]
        placed = [pod for pod in pods if "nodeName" in pod["spec"]]
        return {pod["spec"]["nodeName"]: pod for pod in placed if pod["metadata"]["name"].startswith("skvaller-")}

    async def deploy(self, image: str, replicas: int) -> None:
        """Run a Deployment of an image, with a pod on each of as many nodes, and wait until they are there."""
        labels = {"app": "tests"}
        apart = [{"labelSelector": {"matchLabels": labels}, "topologyKey": "kubernetes.io/hostname"}]
        pod = {
            "hostNetwork": True,
            "terminationGracePeriodSeconds": 1,
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": apart}},
            "containers": [{"name": "main", "image": image, "command": [str(SLEEP), "infinity"]}],
        }
        template = {"metadata": {"labels": labels}, "spec": pod}
        spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
        metadata = {"name": "tests", "namespace": "default"}
        await self.plane.create({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec})
        await self.deployed(replicas)

    async def deployed(self, replicas: int) -> None:
        """Wait until the Deployment has so many pods that run."""

        async def ready() -> bool:
            status = (await self.plane.get("deployment", "tests", "default"))["status"]
            return bool(status.get("readyReplicas", 0) == replicas)

        await until(ready, START_S_MAX)

    async def follow(self, page: str, heading: str, directory: Path, block: int = 0) -> str:
        """What the commands print that a page has below a heading, run in a directory as they stand there."""
        section = (ROOT / "docs" / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
        environment = {
            "KUBECONFIG": str(self.plane.kubeconfig),
            "PATH": f"{helm_program().parent}:{os.environ['PATH']}",
        }
        script = f"set -e; cd '{directory}'\n{section.split('```')[2 * block + 1].removeprefix('sh')}"
        return await run("bash", "-c", script, environment=environment, timeout_s=2 * START_S_MAX)

    async def load(self, image: Image, name: str) -> None:
        """Load an image as the manual says: through a pipe into the first node's agent."""
        pod = (await self.agents())[self.nodes[0].name]["metadata"]["name"]
        load = f"kubectl --kubeconfig={self.plane.kubeconfig} exec -i -n skvaller {pod} -c agent -- skvaller load"
        await run("bash", "-c", f"tar -C {image.layout} -c . | {load} --name {name}", timeout_s=START_S_MAX)

    async def command(self, node: KubeNode, *arguments: str) -> str:
        """What one of the product's commands prints in a node's agent."""
        pod = (await self.agents())[node.name]["metadata"]["name"]
        return await self.plane.kubectl("--namespace=skvaller", "exec", pod, "-c=agent", "--", "skvaller", *arguments)

    def certs(self) -> dict[str, dict[str, tuple[bytes, int, int, int]]]:
        """For each node, what is in its certs.d: bytes, mode and owner of each path."""
        return {node.name: _tree(node.node.certs_d) for node in self.nodes}

    async def uninstall(self) -> None:
        """Uninstall the chart and wait until its pods are gone."""
        await self.helm("uninstall", "skvaller", timeout_s=UNINSTALL_S_MAX)

        async def gone() -> bool:
            return not await self.agents()

        await until(gone, UNINSTALL_S_MAX)


def _tree(root: Path) -> dict[str, tuple[bytes, int, int, int]]:
    found = {}
    for path in sorted(root.rglob("*")):
        status = path.stat()
        content = path.read_bytes() if path.is_file() else b""
        found[str(path.relative_to(root))] = (content, status.st_mode, status.st_uid, status.st_gid)
    return found


@pytest.fixture(scope="module")
def agent_image(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """An image layout that has the agent's image as `agent`."""
    layout = tmp_path_factory.mktemp("agent")
    with built_image() as image:
        assert image.entrypoint == ["skvaller"]
        export_image(layout)
        yield layout


Start = Callable[..., Awaitable[Cluster]]


@pytest.fixture
async def start_cluster(
    lab: Lab, agent_image: Path, control_plane: ControlPlane, kubernetes_programs: Path, tmp_path: Path
) -> Start:
    """What makes nodes that are ready, with nothing installed."""
    kubelet = kubernetes_programs / "kubelet"

    async def start(count: int, *, as_installed: bool) -> Cluster:
        registry = await lab.add_registry()
        await publish_pause(registry, tmp_path / "pause")
        await registry.push(agent_image, "agent", AGENT)
        await control_plane.start_controllers()

        async def add_nodes(more: int, taint: str) -> list[KubeNode]:
            nodes = [
                KubeNode(node, control_plane, kubelet, registry, lab.gateway, as_installed=as_installed, taint=taint)
                for node in await lab.add_nodes(more)
            ]
            for node in nodes:
                other = node.node.certs_d / "other.example"
                other.mkdir()
                (other / "hosts.toml").write_text('server = "https://other.example"\n[host."https://cache.example"]\n')
                os.chown(other / "hosts.toml", 1234, 1234)
                await node.start()
            return nodes

        cluster = Cluster(control_plane, registry, add_nodes)
        await cluster.add_nodes(count)
        return cluster

    return start


@pytest.fixture
async def cluster(start_cluster: Start) -> Cluster:
    """Three nodes whose containerd finds the registry by itself; one of its registries belongs to somebody else."""
    return await start_cluster(3, as_installed=False)


@pytest.fixture
async def dns(control_plane: ControlPlane) -> AsyncIterator[Process]:
    """CoreDNS at the lab's address, to be started; it answers from the API server, as in most clusters."""
    configuration = control_plane.directory / "Corefile"
    kubeconfig = control_plane.make_kubeconfig("coredns", "system:masters")
    zone = f"kubernetes cluster.local {{\n    kubeconfig {kubeconfig}\n  }}"
    configuration.write_text(f".:53 {{\n  bind {control_plane.address}\n  errors\n  {zone}\n}}\n")
    process = Process("coredns", [coredns(), "-conf", configuration], control_plane.directory / "coredns.log")
    yield process
    await process.stop()


async def test_pods_of_three_nodes_start_from_one_copy_and_from_none_and_the_nodes_are_left_as_they_were(
    cluster: Cluster, dns: Process, tmp_path: Path
) -> None:
    before = cluster.certs()
    # Agents that start before the cluster's DNS are ready, and find each other when it is there.
    await cluster.install()
    await cluster.ready()
    assert await cluster.members() == [0, 0, 0]
    led = cluster.certs()
    assert all(led[name].keys() > before[name].keys() for name in before)
    await dns.start()
    await cluster.rolled_out()
    app = await publish_runnable(cluster.registry, "lib/app:1", [20 * MEGABYTE], tmp_path / "app")

    # The kubelets of two nodes pull it at the same time, and the registry sends it once.
    third = cluster.nodes[2]
    await cluster.plane.kubectl("cordon", third.name)
    cluster.registry.forget()
    await cluster.deploy(app.name, replicas=2)
    sent = sum(cluster.registry.bytes_sent(digest) for digest in app.layers())
    assert app.size() <= sent <= COPIES_MAX * app.size()

    agent = ("--namespace=skvaller", "exec", "daemonset/skvaller", "--container=agent", "--")
    doctor = f"skvaller doctor --certs-dir {CERTS_D} || test $? = 1"  # a busy machine may have warnings
    findings = await cluster.plane.kubectl(*agent, "sh", "-c", doctor)
    assert "A test pull went through the mirror" in findings

    # The third one starts it without the registry.
    await cluster.registry.stop()
    await cluster.plane.kubectl("uncordon", third.name)
    await cluster.plane.kubectl("scale", "--replicas=3", "deployment/tests")
    await cluster.deployed(3)

    members = await cluster.plane.kubectl(*agent, "skvaller", "members")
    # Kubernetes copies the zone's label of a node to its pods, and the agent knows it from there.
    assert all(node.name in members and f"zone-{node.name}" in members for node in cluster.nodes)

    # What the manual says to type does what it says.
    metrics = await cluster.follow("getting-started/kubernetes.md", "Verify", tmp_path, block=1)
    assert "skvaller_gossip_members_normal 2.0" in metrics
    await cluster.follow("guides/upgrade.md", "Upgrade", ROOT, block=1)
    await cluster.rolled_out()
    secret = (await cluster.plane.get("secret", "skvaller"))["data"]["secret"]
    await cluster.follow("guides/rotate-the-secret.md", "On Kubernetes", tmp_path)
    await cluster.rolled_out()
    rotated = (await cluster.plane.get("secret", "skvaller"))["data"]["secret"]
    assert rotated != secret
    assert len(base64.b64decode(rotated).split()) == 1

    # What a cluster that has formed does not need any more: its DNS. One that crashes then is found by the others.
    await dns.stop()
    await asyncio.sleep(15)
    assert await cluster.all_met()
    await kill_agent(third)
    await until(cluster.all_met, START_S_MAX)

    await cluster.uninstall()
    assert cluster.certs() == before
    await cluster.deployed(3)


async def test_the_chart_leads_a_containerd_as_it_is_installed(start_cluster: Start, tmp_path: Path) -> None:
    cluster = await start_cluster(2, as_installed=True)
    before = [await node.files() for node in cluster.nodes]
    for node in cluster.nodes:
        # Nothing tells these where the registry is, so the first images are there already.
        for name in (PAUSE, AGENT):
            await node.node.pull(f"{cluster.registry.name}/{name}", via="ctr")
    seeds = {"seeding.service": False, "seeds[0]": f"{cluster.nodes[0].node.address}:29993"}
    # An address may come from a field of the pod.
    field = {"extraEnv[0].name": "OWN", "extraEnv[0].valueFrom.fieldRef.fieldPath": "status.hostIP"}
    await cluster.install(**{"hosts.certsDir": None, "address": "$(OWN)"}, **seeds, **field)
    await cluster.rolled_out()
    app = await publish_runnable(cluster.registry, "lib/app:1", [20 * MEGABYTE], tmp_path / "app")
    cluster.registry.forget()
    await cluster.deploy(app.name, replicas=2)
    sent = sum(cluster.registry.bytes_sent(digest) for digest in app.layers())
    assert app.size() <= sent <= COPIES_MAX * app.size()
    await cluster.uninstall()
    assert [await node.files() for node in cluster.nodes] == before


async def test_a_node_whose_certs_d_cannot_be_written_says_so_and_pulls_as_ever(
    cluster: Cluster, tmp_path: Path
) -> None:
    before = cluster.certs()
    app = await publish_runnable(cluster.registry, "lib/app:1", [MEGABYTE], tmp_path / "app")
    odd = cluster.nodes[2]
    await odd.inside("mount", "--bind", "--options=ro", CERTS_D, CERTS_D)
    await cluster.install(**{"seeding.service": False, "seeds[0]": f"{cluster.nodes[0].node.address}:29993"})

    async def said() -> bool:
        agents = await cluster.agents()
        steps = [step for agent in agents.values() for step in agent["status"].get("initContainerStatuses", [])]
        return any("cannot be written on this node" in str(step) for step in steps)

    await until(said, START_S_MAX)
    await cluster.deploy(app.name, replicas=3)
    assert _tree(odd.node.certs_d) == before[odd.name]
    assert (await cluster.agents())[odd.name]["status"]["phase"] == "Pending"

    await odd.inside("umount", CERTS_D)
    await cluster.rolled_out()
    await cluster.uninstall()
    assert cluster.certs() == before


async def test_agents_that_met_through_a_lease_survive_their_seed_and_the_api_server_and_a_crash_leaves_no_trace(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    before = cluster.certs()
    plane = cluster.plane
    await plane.kubectl("taint", "node", "--all", f"{TAINT}:NoSchedule")
    await plane.kubectl("create", "namespace", "skvaller")
    secret = {"kind": "Secret", "metadata": {"name": "mine", "namespace": "skvaller"}}
    await plane.create(secret | {"stringData": {"secret": secrets.token_hex(32)}})
    values = {"seeding.service": False, "seeding.lease": True, "startupTaint": TAINT, "secret.existingSecret": "mine"}
    await cluster.install(**values)
    await cluster.rolled_out()

    async def untainted() -> bool:
        nodes = (await plane.get("nodes"))["items"]
        return not any(taint["key"] == TAINT for node in nodes for taint in node["spec"].get("taints", []))

    await until(untainted, 30)

    async def holder() -> str:
        spec = (await plane.get("lease", "skvaller"))["spec"]
        return str(spec.get("holderIdentity", "")).partition(":")[0]

    by_address = {node.node.address: node for node in cluster.nodes}
    seed = by_address[await holder()]
    await seed.kubelet.kill()  # or the same agent would be back within the Lease's duration, and hold it again
    await kill_agent(seed)
    crashed_at = time.monotonic()

    async def taken_over() -> bool:
        return await holder() not in {"", seed.node.address}

    await until(taken_over, 2 * LEASE_DURATION_S)
    with capsys.disabled():
        took_s = time.monotonic() - crashed_at
        sys.stdout.write(f"\na new seed {took_s:.1f} s after the crash of the old one (budget {LEASE_DURATION_S} s)\n")
    assert [number for number in await cluster.members() if number > 0] == [1, 1]
    await seed.kubelet.start()
    await cluster.rolled_out()

    await plane.api_server.stop()
    started = time.monotonic()
    while time.monotonic() - started < API_SERVER_AWAY_S:
        assert await cluster.all_met()
        await asyncio.sleep(2)
    await plane.api_server.start()
    await plane.ready()
    await cluster.rolled_out()
    assert await holder() in by_address

    # A node crashes: nothing on it is told that the release goes, and its files are as they were when it is back.
    crashed = cluster.nodes[0]
    await crashed.kubelet.kill()
    await kill_agent(crashed)
    uninstalling = asyncio.create_task(cluster.uninstall())
    await asyncio.sleep(5)
    assert _tree(crashed.node.certs_d) != before[crashed.name]
    await crashed.kubelet.start()
    await uninstalling

    async def as_before() -> bool:
        return cluster.certs() == before

    await until(as_before, 10)


async def test_pods_start_without_a_pull_after_prefetch_and_a_new_node_is_warm_before_its_first_pod(
    start_cluster: Start, tmp_path: Path
) -> None:
    cluster = await start_cluster(2, as_installed=False)
    plane = cluster.plane
    values = {
        "seeding.service": False,
        "seeds[0]": f"{cluster.nodes[0].node.address}:29993",
        "startupTaint": TAINT,
        "prefetch.joinPercent": 80,
        # What else is on the disk of the machine is not the test's business.
        "extraEnv[0].name": "SKVALLER_PREFETCH_DISK_PERCENT_MAX",
        "extraEnv[0].value": 100,
    }
    await cluster.install(**values)
    await cluster.rolled_out()
    app = await publish_runnable(cluster.registry, "lib/app:1", [20 * MEGABYTE], tmp_path / "app")
    agent = ("--namespace=skvaller", "exec", "daemonset/skvaller", "--container=agent", "--", "skvaller")
    cluster.registry.forget()
    await plane.kubectl(*agent, "prefetch", app.name, "--wait", "--timeout=90s")
    assert sum(cluster.registry.bytes_sent(digest) for digest in app.layers()) <= COPIES_MAX * app.size()

    async def pulls() -> list[str]:
        """What kubelets said of pulls for the Deployment's pods."""
        events = (await plane.get("events", namespace="default"))["items"]
        return sorted(event["reason"] for event in events if event["reason"] in {"Pulling", "Pulled"})

    await cluster.deploy(app.name, replicas=2)
    assert await pulls() == ["Pulled"] * 2, "it was present"

    await cluster.add_nodes(1, TAINT)
    new = cluster.nodes[-1]
    await plane.kubectl("scale", "--replicas=3", "deployment/tests")

    async def untainted() -> bool:
        taints = (await plane.get("node", new.name))["spec"].get("taints", [])
        return not any(taint["key"] == TAINT for taint in taints)

    await until(untainted, START_S_MAX)
    assert app.name in await new.node.images()
    await cluster.deployed(3)
    assert await pulls() == ["Pulled"] * 3
    await cluster.uninstall()


async def test_the_later_nodes_of_a_daemon_sets_rollout_have_the_image_unpacked_before_their_pod_comes(
    start_cluster: Start, tmp_path: Path
) -> None:
    cluster = await start_cluster(3, as_installed=False)
    plane, registry = cluster.plane, cluster.registry
    values = {
        "seeding.service": False,
        "seeds[0]": f"{cluster.nodes[0].node.address}:29993",
        "prefetch.rollouts": "true",
        "prefetch.diskPercentMax": 100,
    }
    await cluster.install(**values)
    await cluster.rolled_out()
    old, new = [await publish_runnable(registry, f"lib/app:{each}", [20 * MEGABYTE], tmp_path / each) for each in "12"]
    labels = {"app": "tests"}
    containers = [{"name": "main", "image": old.name, "command": [str(SLEEP), "infinity"]}]
    pod = {"hostNetwork": True, "terminationGracePeriodSeconds": 1, "containers": containers}
    template = {"metadata": {"labels": labels}, "spec": pod}
    # The pause for readiness also lets the agents see the old containers, and the nodes become quiet.
    spec = {"selector": {"matchLabels": labels}, "template": template, "minReadySeconds": 20}
    metadata = {"name": "tests", "namespace": "default"}
    await plane.create({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": spec})

    async def available(image: str) -> bool:
        status = (await plane.get("daemonset", "tests", "default")).get("status", {})
        # The status lags behind the pods: it can still count the last old pod as available when its successor exists.
        is_done = status.get("numberAvailable") == status.get("updatedNumberScheduled") == 3
        return is_done and len(await nodes_with(image)) == 3

    async def nodes_with(image: str) -> set[str]:
        pods = [each["spec"] for each in (await plane.get("pods", namespace="default"))["items"]]
        return {each.get("nodeName") for each in pods if each["containers"][0]["image"] == image}

    async def staged_on() -> set[str]:
        return {each.name for each in cluster.nodes if await staged(each.node) == [new.pinned]}

    async def later_nodes_are_ahead() -> bool:
        return len(ahead := await staged_on()) == 2 and ahead == await nodes_with(old.name)

    async def nothing_is_staged() -> bool:
        return not await staged_on()

    await until(lambda: available(old.name), START_S_MAX)
    registry.forget()
    await plane.kubectl("set", "image", "daemonset/tests", f"main={new.name}")
    await until(later_nodes_are_ahead, START_S_MAX)
    await until(lambda: available(new.name), START_S_MAX)
    pages = [
        await run("curl", "--silent", f"http://{each.node.address}:{METRICS_PORT}/metrics") for each in cluster.nodes
    ]
    assert sum('skvaller_rollout_guesses_total{result="hit"} 1' in page for page in pages) == 2
    assert sum(registry.bytes_sent(digest) for digest in new.layers()) <= COPIES_MAX * new.size()
    await until(nothing_is_staged, START_S_MAX)
    await cluster.uninstall()


async def test_a_pod_mounts_a_model_as_a_volume_and_the_second_nodes_copy_comes_from_the_first(
    start_cluster: Start, tmp_path: Path
) -> None:
    cluster = await start_cluster(2, as_installed=False)
    plane, registry = cluster.plane, cluster.registry
    await cluster.install(**{"seeding.service": False, "seeds[0]": f"{cluster.nodes[0].node.address}:29993"})
    await cluster.rolled_out()

    # As docs/guides/models.md says: its commands make the image, and its pod mounts it.
    guide = (ROOT / "docs" / "guides" / "models.md").read_text()
    commands, manifest = re.findall(r"```(?:yaml)?\n(.*?)```", guide, re.DOTALL)[:2]
    weights = os.urandom(20 * MEGABYTE)
    (tmp_path / "model.safetensors").write_bytes(weights)
    place = registry.url.removeprefix("http://")
    commands = commands.replace("registry.corp", place).replace("buildah push", "buildah push --tls-verify=false")
    try:
        await run("bash", "-ec", f"cd '{tmp_path}'\n{commands}", timeout_s=START_S_MAX)
    finally:
        await run("buildah", "rmi", "--force", f"{place}/models/tiny:v1")
    server = await publish_runnable(registry, "server:v1", [MEGABYTE], tmp_path / "server")

    registry.forget()
    for node in cluster.nodes:
        pod = yaml.safe_load(manifest.replace("registry.corp", registry.name))
        pod["metadata"] = {"name": node.name, "namespace": "default"}
        pod["spec"] |= {"nodeName": node.name, "hostNetwork": True, "restartPolicy": "Never"}
        (container,) = pod["spec"]["containers"]
        (mount,) = container["volumeMounts"]
        container["command"] = [str(CHECKSUM), f"{mount['mountPath']}/model.safetensors"]
        await plane.create(pod)

        async def ended(name: str = node.name) -> bool:
            return (await plane.get("pod", name, "default"))["status"]["phase"] in {"Succeeded", "Failed"}

        await until(ended, START_S_MAX)
        said = await plane.kubectl("--namespace=default", "logs", node.name)
        assert said.split()[:1] == [hashlib.sha256(weights).hexdigest()], said
    assert len(weights) <= registry.bytes_sent() <= COPIES_MAX * (len(weights) + server.size())
    await cluster.uninstall()


@pytest.mark.parametrize("host", ["skvaller.internal", "localhost:29990/skvaller.internal"])
async def test_a_deployment_with_always_follows_two_pushes_of_one_tag(
    start_cluster: Start, tmp_path: Path, host: str
) -> None:
    cluster = await start_cluster(2, as_installed=False)
    plane, name = cluster.plane, "skvaller.internal/app:latest"  # with this tag, the pull policy is Always
    seed = f"{cluster.nodes[0].node.address}:29993"
    await cluster.install(**{"seeding.service": False, "seeds[0]": seed, "push.enabled": True})
    await cluster.rolled_out()

    async def runs(digest: str) -> bool:
        pods = (await plane.get("pods", namespace="default"))["items"]
        assert {pod["spec"]["containers"][0]["imagePullPolicy"] for pod in pods} <= {"Always"}
        statuses = [status for pod in pods for status in pod["status"].get("containerStatuses", [])]
        return [status["ready"] and status["imageID"].endswith(digest) for status in statuses] == [True, True]

    for version in ("one", "two"):
        image = await publish_runnable(cluster.registry, f"lib/{version}:1", [MEGABYTE], tmp_path / version)
        await cluster.load(image, name)
        if version == "one":
            await cluster.deploy(f"{host}/app:latest", 2)
        else:
            await plane.kubectl("--namespace=default", "delete", "pods", "--selector=app=tests", "--wait=false")
        await until(lambda digest=str(image.root.digest): runs(digest), START_S_MAX)


async def test_a_name_that_a_pattern_covers_does_not_fall_back_while_the_agents_pod_is_gone(
    lab: Lab, start_cluster: Start
) -> None:
    cluster = await start_cluster(2, as_installed=False)
    real, other = await lab.add_registry("eu.vendor.test"), cluster.nodes[1]
    theirs, pushed = await real.publish("app:v1", [1000]), await cluster.registry.publish("lib/patched:1", [1000])
    before, file = cluster.certs(), other.node.certs_d / real.name / "hosts.toml"
    values = {"push.enabled": True, "push.registries[0]": "*.vendor.test"}
    await cluster.install(**{"seeding.service": False, "seeds[0]": f"{cluster.nodes[0].node.address}:29993"} | values)
    await cluster.rolled_out()
    await cluster.load(pushed, theirs.name)
    await until(lambda: '\nserver = "http://127.0.0.1:29990"' in file.read_text())

    real.forget()
    await other.node.pull(theirs.name)
    assert f"{real.name}/app@{pushed.root.digest}" in await other.node.images()
    nowhere = '{"spec": {"template": {"spec": {"nodeSelector": {"pool": "none"}}}}}'
    await cluster.plane.kubectl("--namespace=skvaller", "patch", "daemonset", "skvaller", "--patch", nowhere)

    async def gone() -> bool:
        return not await cluster.agents()

    await until(gone, UNINSTALL_S_MAX)
    with pytest.raises(PullError, match="refused"):
        await other.node.pull(theirs.name)
    assert not real.exchanges
    await cluster.uninstall()
    assert cluster.certs() == before


async def test_a_push_evicts_no_pod_from_a_node_that_is_nearly_full(cluster: Cluster, tmp_path: Path) -> None:
    plane, tight = cluster.plane, cluster.nodes[2]
    seed = f"{cluster.nodes[0].node.address}:29993"
    await cluster.install(**{"seeding.service": False, "seeds[0]": seed, "push.enabled": True})
    await cluster.rolled_out()
    app = await publish_runnable(cluster.registry, "lib/app:1", [MEGABYTE], tmp_path / "app")
    await cluster.deploy(app.name, replicas=3)

    async def fill(share: float) -> None:
        disk = shutil.disk_usage(tight.disk)
        await run("fallocate", f"--length={int(disk.free - (1 - share) * disk.total)}", tight.disk / str(share))

    async def has_disk_pressure() -> bool:
        conditions = (await plane.get("node", tight.name))["status"]["conditions"]
        return any(each["type"] == "DiskPressure" and each["status"] == "True" for each in conditions)

    await fill(0.81)
    large = await publish_runnable(cluster.registry, "lib/large:1", [DISK_BYTES // 20], tmp_path / "large")
    await cluster.load(large, "skvaller.internal/large:1")

    async def says_why() -> bool:
        return "disk_free_min" in await cluster.command(cluster.nodes[0], "images")

    await until(says_why, START_S_MAX)
    await asyncio.sleep(2.5 * EVICTION_INTERVAL_S)
    assert not await has_disk_pressure()
    assert [pod["status"]["phase"] for pod in (await plane.get("pods", namespace="default"))["items"]] == [
        "Running"
    ] * 3

    await fill(0.86)  # what the copy would have done
    await until(has_disk_pressure, START_S_MAX)


async def test_a_pushed_image_that_a_new_node_runs_survives_the_loss_of_the_old_pool(
    cluster: Cluster, tmp_path: Path
) -> None:
    plane, old, name = cluster.plane, list(cluster.nodes), "skvaller.internal/app:1"
    await cluster.install(**{"seeding.service": False, "seeding.lease": True, "push.enabled": True})
    await cluster.rolled_out()
    await cluster.load(await publish_runnable(cluster.registry, "lib/app:1", [MEGABYTE], tmp_path / "app"), name)
    await cluster.add_nodes(1)
    await cluster.rolled_out()
    await plane.kubectl("cordon", *(each.name for each in old))
    await cluster.deploy(name, replicas=1)

    # The machines are switched off, and no agent gets a signal.
    for each in old:
        await run("ip", "link", "set", each.node.link, "down")
    for each in old:
        await each.kubelet.kill()
        await kill_agent(each)
        await plane.kubectl("delete", "node", each.name)
        cluster.nodes.remove(each)
    await cluster.add_nodes(1)
    await until(cluster.all_met, START_S_MAX)
    await plane.kubectl("scale", "--replicas=2", "deployment/tests")
    await cluster.deployed(2)


async def kill_agent(node: KubeNode) -> None:
    """End all processes of the pod's containers, as a crash does."""
    for pid in await node.processes_of("skvaller"):
        os.kill(pid, signal.SIGKILL)
