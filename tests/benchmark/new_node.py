"""Measures how soon a node that joins a real Kubernetes pulls from its peers, and what a startup taint costs its pods.

The baselines are a node without the mirror, and one with the chart and the default image of an earlier commit. The
working tree runs its slim image. One lasting node holds the image of a pod that waits for each new node. The registry
is healthy and 50 ms away. As on EKS, new nodes have the pause image, pull in parallel and discard layers.

A round adds five nodes, one at a time. Three are Ready at once: one without the mirror, and one with the taint for each
version. Two have no taint, and become Ready after `--ready` seconds. Times count from a node's registration, and come
from the timestamps in its logs. It needs what `tox -e k8s-cluster` needs.

    python -m tests.benchmark.new_node [--rounds N] [--against COMMIT] [--ready SECONDS] [--preloaded]
"""

import argparse
import asyncio
import json
import os
import re
import signal
import time
from collections import defaultdict
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from statistics import median
from typing import Final

import yaml

from tests.k8s.cluster.build import containerd, kubernetes
from tests.k8s.cluster.cluster import MEGABYTE, START_S_MAX, TAINT, Cluster
from tests.k8s.cluster.control_plane import API_PORT, ControlPlane
from tests.k8s.cluster.nodes import PAUSE, SLEEP, ZONE, Cgroups, KubeNode, publish_pause, publish_runnable
from tests.k8s.image import build_image, export_image
from tests.k8s.tools import CHART, KUBE_VERSION, helm
from tests.lab import Image, Lab
from tests.lifecycle.versions import source
from tests.waiting import until

NO_MIRROR: Final = "no mirror"
EVENTS: Final = {
    "agent's pull begins": r"PullImage \S+/skvaller:",
    "agent's image pulled": r"PullImage \S+/skvaller:\S+ returns",
    "agent imported": "starting Skvaller",
    "agent joined": "has joined",
    "agent listens": "answers pulls",
    "hosts.toml written": r"stdout .*_default/hosts\.toml",
    "taint removed": "of node .*: removed",
    "pod's pull begins": r"PullImage \S+/web:",
}
"""The log line of each event, as a regular expression."""


@dataclass(frozen=True)
class Version:
    """A chart, and the tag of its image."""

    tag: str
    chart: Path


class Scene:
    """A cluster to which nodes are added, each for one pod of the image `web`."""

    def __init__(self, cluster: Cluster, web: Image, *, preloaded: bool) -> None:
        self._cluster, self._plane, self._registry = cluster, cluster.plane, cluster.registry
        self._web = web
        self._preloaded = preloaded

    async def add_lasting_node(self, version: Version) -> None:
        """Install the chart, and add the node that serves all later ones."""
        await self._plane.kubectl("create", "namespace", "skvaller")
        await self._apply(version, TAINT)
        await self._join(await self._cluster.boot_node(), version, TAINT, ready_s=0)

    async def try_node(
        self, version: Version | None, taint: str = "", ready_s: float = 0
    ) -> tuple[dict[str, float], float]:
        """Add a node and remove it. Return the times of its events, and the percentage of `web` that peers sent."""
        if version:
            await self._apply(version, taint)
        node = await self._cluster.boot_node(discards_layers=True)
        times = await self._join(node, version, taint, ready_s)
        from_peers = 100 * (1 - sum(map(self._registry.bytes_sent, self._web.layers())) / self._web.size())
        steps = ", ".join(f"{event} {at:.1f}" for event, at in times.items())
        print(f"{version.tag if version else NO_MIRROR}: {steps}; {from_peers:.0f} % from peers", flush=True)

        # The agent leaves the cluster, so that the next node does not try a dead holder.
        await node.kubelet.kill()
        for pid in await node.processes_of("\0serve"):
            os.kill(pid, signal.SIGTERM)
            await until(lambda pid=pid: not Path(f"/proc/{pid}").exists(), START_S_MAX)
        await node.power_off()
        await node.node.close()
        await self._plane.kubectl("delete", "node", node.name, "--wait=false")
        return times, from_peers

    async def _apply(self, version: Version, taint: str) -> None:
        """Choose the pod for the next node. The lasting node keeps its own."""
        values = {
            "platform": "eks",
            "image": {"repository": f"{self._registry.name}/skvaller", "tag": version.tag},
            "readNode": True,
            "prefetch": {"copies": 2},
            "apiServer": f"https://{self._plane.address}:{API_PORT}",
            "nodeSelector": {"mirror": "yes"},
            "startupTaint": taint,
        }
        flags = [f"--set-json={name}={json.dumps(value)}" for name, value in values.items()]
        flags += ["--namespace=skvaller", "--no-hooks", f"--kube-version={KUBE_VERSION}"]
        objects = list(yaml.safe_load_all(await asyncio.to_thread(helm, "template", "skvaller", version.chart, *flags)))
        [daemon_set] = [each for each in objects if each["kind"] == "DaemonSet"]
        daemon_set["spec"]["updateStrategy"] = {"type": "OnDelete"}
        file = self._plane.directory / "objects.yaml"
        verb, changed = ("replace", [daemon_set]) if file.exists() else ("create", objects)
        file.write_text(yaml.safe_dump_all(changed))
        await self._plane.kubectl(verb, "--validate=false", f"--filename={file}")

    async def _join(self, node: KubeNode, version: Version | None, taint: str, ready_s: float) -> dict[str, float]:
        node.labels = {"mirror": "yes" if version else "no", ZONE: "one"}
        node.kubelet_flags += ["--serialize-image-pulls=false", "--node-status-update-frequency=10s"]
        await node.node.pull(f"{self._registry.name}/{PAUSE}")
        if version and self._preloaded:
            await node.node.pull(f"{self._registry.name}/skvaller:{version.tag}")
        container = {"name": "web", "image": self._web.name, "command": [str(SLEEP), "infinity"]}
        pod = {"hostNetwork": True, "nodeSelector": {"kubernetes.io/hostname": node.name}, "containers": [container]}
        await self._plane.create({"kind": "Pod", "metadata": {"name": f"web-{node.name}"}, "spec": pod})
        self._registry.forget()

        await node.join(kubernetes() / "kubelet", self._plane.address, taint)
        await until(lambda: registered_at(node), START_S_MAX)
        zero = registered_at(node)
        await asyncio.sleep(zero + ready_s - time.time())
        await node.start_network()
        wanted = {"pod runs", "agent listens", "hosts.toml written"} if version else {"pod runs"}
        async with asyncio.timeout(START_S_MAX):
            while not wanted <= (times := event_times(node)).keys():
                await asyncio.sleep(1)  # more polls would take CPU from the node
        return {event: times[event] - zero for event in sorted(times, key=times.__getitem__)}


def registered_at(node: KubeNode) -> float:
    """The Unix time at which the kubelet registered its node, or 0 if it has not."""
    found = re.search(r'I(\d{4} \S+) .*"Successfully registered', node.kubelet.log())
    return datetime.fromisoformat(f"{time.localtime().tm_year}{found[1]}").timestamp() if found else 0


def event_times(node: KubeNode) -> dict[str, float]:
    """The Unix time at which each event first happened on a node."""
    pod_logs = node.node.directory.glob("log/pods/skvaller_*/*/*.log")
    log = "\n".join([node.node.containerd.log(), *(each.read_text() for each in pod_logs)])
    patterns = dict(EVENTS)
    for name, event in (("agent", "agent runs"), ("web", "pod runs")):
        if created := re.search(rf"CreateContainer .*[Nn]ame:\W*{name}\b.* returns container id \W*(\w+)", log):
            patterns[event] = rf"StartContainer for \W*{created[1]}\W* returns"
    stamps = {event: re.findall(rf'(?m)^(?:time=")?(\d[^" ]+)[" ].*{text}', log) for event, text in patterns.items()}
    return {event: min(map(datetime.fromisoformat, found)).timestamp() for event, found in stamps.items() if found}


async def compare(lab: Lab, cluster: Cluster, images: dict[str, str], options: argparse.Namespace) -> None:
    """Run the rounds, and print the median and the range of each figure."""
    registry, rows = cluster.registry, defaultdict(lambda: defaultdict(list))
    for tag, image in images.items():
        size = await asyncio.to_thread(export_image, lab.directory / tag, image, compressed=True)
        rows["the agent's image, compressed (MB)"][tag].append(size / MEGABYTE)
        await registry.push(lab.directory / tag, "agent", f"skvaller:{tag}")
    await publish_pause(registry, lab.directory / "pause")
    web = await publish_runnable(registry, "web:1", [4 * MEGABYTE] * 5, lab.directory / "web")
    registry.be_away(0.05)
    versions = [Version("before", source(options.against, lab.directory) / "k8s" / "chart"), Version("now", CHART)]
    scene = Scene(cluster, web, preloaded=options.preloaded)
    await scene.add_lasting_node(versions[1])

    listens, first_pod = rows["the agent listens (s)"], rows["first pod with the taint (s)"]
    for _ in range(options.rounds):
        times, _ = await scene.try_node(None)
        first_pod[NO_MIRROR].append(times["pod runs"])
        for version in versions:
            times, from_peers = await scene.try_node(version, TAINT)
            first_pod[version.tag].append(times["pod runs"])
            rows["from peers, with the taint (%)"][version.tag].append(from_peers)
        for version in versions:
            times, from_peers = await scene.try_node(version, ready_s=options.ready)
            listens[version.tag].append(times["agent listens"])
            rows[f"from peers, if Ready after {options.ready:g} s (%)"][version.tag].append(from_peers)
        versions.reverse()

    print(f"\n| | {NO_MIRROR} | {options.against} | now | ratio |\n|---|---|---|---|---|")
    for title, row in rows.items():
        ratio = "" if "%" in title else f"{median(row['now']) / median(row['before']):.2f}"
        print("|", " | ".join([title, *(summary(row[side]) for side in (NO_MIRROR, *images)), ratio]), "|")


def summary(values: list[float]) -> str:
    """The median, and the range if the values differ."""
    spread = f" ({min(values):.1f} to {max(values):.1f})" if len(set(values)) > 1 else ""
    return f"{median(values):.1f}{spread}" if values else ""


async def main(options: argparse.Namespace) -> None:
    """Build both images, and compare them on a new control plane."""
    os.environ["PATH"] = f"{containerd()}{os.pathsep}{os.environ['PATH']}"
    images = {"before": build_image(None, options.against), "now": build_image()}
    cgroups = Cgroups()
    try:
        async with Lab.open() as lab, ControlPlane(lab.directory / "plane", lab.gateway, kubernetes()) as plane:
            await plane.start_controllers()
            cluster = Cluster(lab, plane, await lab.add_registry(), cgroups, as_installed=False)
            await compare(lab, cluster, images, options)
    finally:
        cgroups.remove()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="How soon a new node pulls from its peers.")
    parser.add_argument("--rounds", type=int, default=3, help="[default: %(default)s]")
    parser.add_argument("--against", default="eb88a3d8", metavar="COMMIT", help="[default: that of 0.8.0]")
    parser.add_argument(
        "--ready",
        type=float,
        default=5,
        metavar="SECONDS",
        help="when a node without the taint is Ready [default: %(default)s]",
    )
    parser.add_argument("--preloaded", action="store_true", help="new nodes already have the agent's image")
    asyncio.run(main(parser.parse_args()))
