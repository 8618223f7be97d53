"""A cluster of `KubeNode`s with a registry, and what tests do with it: install the chart, deploy pods, add nodes."""

import asyncio
import os
import re
import signal
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from mirror.version import installed_version
from tests.k8s.cluster.build import kubernetes
from tests.k8s.cluster.nodes import (
    PAUSE,
    SLEEP,
    Cgroups,
    KubeNode,
)
from tests.k8s.tools import CHART, ROOT, helm, helm_program
from tests.lab.process import CommandError, run
from tests.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from tests.k8s.cluster.control_plane import ControlPlane
    from tests.lab import Image, Lab, Registry

MEGABYTE: Final = 1_000_000
METRICS_PORT: Final = 29994
START_S_MAX: Final = 240
UNINSTALL_S_MAX: Final = 180
FOLLOW_S_MAX: Final = 1200
"""Longer than a rollout and the timeout of `skvaller images --at-risk --wait`."""
TUTORIAL: Final = "getting-started/kubernetes.md"
AGENT: Final = f"skvaller:{installed_version()}"
TAINT: Final = "skvaller.example/starting"


class Cluster:
    """A control plane, its nodes, and a registry with the agent's image. `as_installed` is as for `KubeNode`."""

    def __init__(
        self, lab: Lab, plane: ControlPlane, registry: Registry, cgroups: Cgroups, *, as_installed: bool
    ) -> None:
        self.plane = plane
        self.registry = registry
        self.nodes: list[KubeNode] = []
        self._lab = lab
        self._cgroups = cgroups
        self._as_installed = as_installed
        self._subnets = (f"10.244.{number}.0/24" for number in range(256))

    async def add_nodes(self, count: int, taint: str = "") -> None:
        """Add nodes that register with this taint, and wait until they are ready."""
        await self.join([await self.boot_node() for _ in range(count)], taint)

    async def boot_node(self, *, discards_layers: bool = False, has_pod_network: bool = False) -> KubeNode:
        """A new machine with containerd, which has not joined yet. One of its hosts.toml files has another owner."""
        [machine] = await self._lab.add_nodes(1)
        other = machine.certs_d / "other.example"
        other.mkdir()
        (other / "hosts.toml").write_text('server = "https://other.example"\n[host."https://cache.example"]\n')
        os.chown(other / "hosts.toml", 1234, 1234)
        node = KubeNode(machine, self.plane, self._cgroups, as_installed=self._as_installed)
        if has_pod_network:
            node.pod_subnet = next(self._subnets)
        await node.boot(f"{self.registry.name}/{PAUSE}", discards_layers=discards_layers)
        return node

    async def join(self, nodes: list[KubeNode], taint: str = "") -> None:
        """Start the kubelets of these nodes, and wait until they are ready."""
        for node in nodes:
            await node.start_network()
            await node.join(kubernetes() / "kubelet", self._lab.gateway, taint)
        self.nodes += nodes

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

    async def install(self, chart: Path = CHART, **values: object) -> None:
        """Install the chart, without waiting for its pods."""
        everything = {"image.repository": f"{self.registry.name}/skvaller"} | values
        everything |= {"registries[0].name": self.registry.name, "registries[0].url": self.registry.url}
        flags = [f"--set={name}={value}" for name, value in everything.items()]
        await self.helm("install", "skvaller", chart, "--create-namespace", *flags)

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
        """How many other agents each agent sees; -1 if it does not answer."""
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
        placed = [pod for pod in pods if "nodeName" in pod["spec"] and "-workloads-" not in pod["metadata"]["name"]]
        return {pod["spec"]["nodeName"]: pod for pod in placed if pod["metadata"]["name"].startswith("skvaller-")}

    async def deploy(self, image: str, replicas: int) -> None:
        """Create a Deployment with at most one pod on each node, and wait until its pods are ready."""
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
        """Wait until exactly this many pods of the Deployment are ready."""

        async def ready() -> bool:
            status = (await self.plane.get("deployment", "tests", "default"))["status"]
            return bool(status.get("readyReplicas", 0) == replicas)

        await until(ready, START_S_MAX)

    async def follow(self, page: str, heading: str, directory: Path, block: int = 0, **variables: str) -> str:
        """Run a code block from below a heading of the manual, unchanged, and return its output."""
        [function] = re.findall(r"(?m)^skvaller\(\).*", code_block(TUTORIAL, "Verify", 0))
        environment = {
            **variables,
            "KUBECONFIG": str(self.plane.kubeconfig),
            "PATH": f"{helm_program().parent}:{os.environ['PATH']}",
        }
        script = f"set -e; cd '{directory}'\n{function}\n{code_block(page, heading, block)}"
        return await run("bash", "-c", script, environment=environment, timeout_s=FOLLOW_S_MAX)

    async def load(self, image: Image, name: str) -> None:
        """Load an image as the manual says: through a pipe into the first node's agent."""
        pod = (await self.agents())[self.nodes[0].name]["metadata"]["name"]
        load = f"kubectl --kubeconfig={self.plane.kubeconfig} exec -i -n skvaller {pod} -c agent -- skvaller load"
        await run("bash", "-c", f"tar -C {image.layout} -c . | {load} --name {name}", timeout_s=START_S_MAX)

    async def command(self, node: KubeNode, *arguments: str) -> str:
        """Run `skvaller` in a node's agent container, and return its output."""
        pod = (await self.agents())[node.name]["metadata"]["name"]
        return await self.plane.kubectl("--namespace=skvaller", "exec", pod, "-c=agent", "--", "skvaller", *arguments)

    def certs(self) -> dict[str, dict[str, tuple[bytes, int, int, int]]]:
        """The `tree` of each node's certs.d."""
        return {node.name: tree(node.node.certs_d) for node in self.nodes}

    async def uninstall(self) -> None:
        """Uninstall the chart and wait until its pods are gone."""
        await self.helm("uninstall", "skvaller", timeout_s=UNINSTALL_S_MAX)

        async def gone() -> bool:
            return not await self.agents()

        await until(gone, UNINSTALL_S_MAX)


def code_block(page: str, heading: str, number: int) -> str:
    """The text of a code block from below a heading of the manual."""
    section = (ROOT / "docs" / page).read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
    return section.split("```")[2 * number + 1].partition("\n")[2]


def tree(root: Path) -> dict[str, tuple[bytes, int, int, int]]:
    """The bytes, mode and owner of each path below a directory."""
    found = {}
    for path in sorted(root.rglob("*")):
        status = path.stat()
        content = path.read_bytes() if path.is_file() else b""
        found[str(path.relative_to(root))] = (content, status.st_mode, status.st_uid, status.st_gid)
    return found


Start = Callable[..., Awaitable[Cluster]]


async def kill_agent(node: KubeNode) -> None:
    """Kill all processes of the agent's pod, as a crash does."""
    for pid in await node.processes_of("skvaller"):
        os.kill(pid, signal.SIGKILL)
