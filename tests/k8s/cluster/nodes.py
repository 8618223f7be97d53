"""Nodes of a real Kubernetes on the lab's: to each containerd a kubelet, and a mount namespace for both.

A DaemonSet names one path for all nodes, and these share one file system. So in each node's mount namespace `ROOT` is
the node's own directory, and the chart is told paths below it. Each has an /etc of its own, too: on a node whose
containerd is as it is installed, all that concerns hosts.toml files has its usual place.

Each node keeps its images, its pods' files and the agent's state on a disk of its own, which its kubelet watches with
the default eviction thresholds.
"""

from __future__ import annotations

import asyncio
import json
import random
import re
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Final

from mirror.commands.demo.image_builder import build_image
from tests.k8s.cluster.control_plane import API_PORT, SERVICE_ADDRESS, feature_gates
from tests.lab.images import HERE, Image
from tests.lab.process import run
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.k8s.cluster.control_plane import ControlPlane
    from tests.lab import Node, Registry
    from tests.lab.process import Process

ROOT: Final = Path("/mnt")
"""An empty directory that every machine has."""
CERTS_D: Final = ROOT / "certs.d"

PAUSE: Final = "pause:1"
"""As `tests.lab.node` configures it."""
"""The image of the container that holds a pod together; the registry must have it."""
SLEEP: Final = Path("/bin/sleep")
CHECKSUM: Final = Path("/usr/bin/sha256sum")
READY_S_MAX: Final = 120
DISK_BYTES: Final = 3_000_000_000

VALUES: Final[dict[str, object]] = {
    "containerd.socket": ROOT / "containerd.sock",
    "containerd.contentDir": ROOT / "root" / "io.containerd.content.v1.content",
    "hosts.certsDir": CERTS_D,
    "stateDir": ROOT / "agent",
}
"""The chart's values for these nodes."""


class KubeNode:
    """A node of the lab that a kubelet has joined to the cluster."""

    def __init__(
        self,
        node: Node,
        plane: ControlPlane,
        kubelet: Path,
        registry: Registry,
        dns: str,
        *,
        as_installed: bool,
        taint: str = "",
    ) -> None:
        self.node = node
        self._taints = [f"--register-with-taints={taint}=:NoSchedule"] if taint else []
        self.name = node.name
        self.disk = node.directory / "disk"
        self._as_installed = as_installed
        self._plane = plane
        mounts: list[str | Path] = [
            "unshare",
            "--mount",
            "--propagation=slave",
            "sh",
            "-c",
            _MOUNTS,
            "sh",
            node.directory,
            ROOT,
        ]
        self._holder = node.process("mounts", mounts)
        self._kubelet_program = kubelet
        self._registry = registry
        self._dns = dns
        self.kubelet: Process

    async def start(self) -> None:
        """Restart containerd in a mount namespace, and start a kubelet beside it."""
        node, directory = self.node, self.node.directory
        await node.containerd.stop()
        await run("sh", "-c", _DISK, "sh", directory, str(DISK_BYTES))
        await self._holder.start()
        await until(self._mounted, 10)
        inside = self._enter()
        network = directory / "cni"
        network.mkdir()
        (network / "none.conflist").write_text(
            json.dumps({"cniVersion": "1.0.0", "name": "none", "plugins": [{"type": "loopback"}]})
        )
        sandbox = f"{self._registry.name}/{PAUSE}"
        configuration = directory / "config.toml"
        if self._as_installed:
            text = await self.inside("containerd", "config", "default")
            configuration.write_text(self._at_home(text, network, sandbox))
            await self.inside("install", "-D", configuration, "/etc/containerd/config.toml")
            configuration = Path("/etc/containerd/config.toml")
        else:
            with configuration.open("a") as config:
                config.write(_MORE_OF_CONTAINERD.format(network=network, sandbox=sandbox))
        node.containerd = node.process("containerd-of-pods", [*inside, "containerd", "-c", configuration])
        await node.start()
        node.content_dir.mkdir(parents=True, exist_ok=True)
        settings = directory / "kubelet.json"
        settings.write_text(json.dumps(self._configuration()))
        kubeconfig = self._plane.make_kubeconfig(f"system:node:{self.name}", "system:nodes")
        self.kubelet = node.process(
            "kubelet",
            [
                *inside,
                self._kubelet_program,
                f"--config={settings}",
                f"--kubeconfig={kubeconfig}",
                f"--hostname-override={self.name}",
                f"--node-ip={node.address}",
                f"--root-dir={directory}/kubelet",
                f"--cert-dir={directory}/kubelet-certificates",
                f"--node-labels=topology.kubernetes.io/zone=zone-{self.name}",
                *self._taints,
            ],
        )
        # What kube-proxy does for the one service that pods need.
        await node.run(
            *("iptables", "-t", "nat", "-A", "OUTPUT", "-d", SERVICE_ADDRESS, "-p", "tcp", "--dport", "443"),
            *("-j", "DNAT", "--to-destination", f"{self._plane.address}:{API_PORT}"),
        )
        await self.kubelet.start()

    async def inside(self, *command: str | Path) -> str:
        """What a command prints that is run in the node's mount namespace."""
        return await run(*self._enter(), *command)

    async def processes_of(self, word: str) -> list[int]:
        """The processes in containers of this node whose command line has a word."""
        tasks = (await self.node.ctr("tasks", "ls")).splitlines()[1:]
        pids = [int(task.split()[1]) for task in tasks]
        return [pid for pid in pids if word in Path(f"/proc/{pid}/cmdline").read_text()]

    def _enter(self) -> list[str | Path]:
        return ["nsenter", f"--mount=/proc/{self._holder.pid}/ns/mnt", "--"]

    async def _mounted(self) -> bool:
        return Path(f"/proc/{self._holder.pid}/root{ROOT}/config.toml").exists()

    async def files(self) -> str:
        """What is where containerd looks for its configuration and hosts.toml files, as installed."""
        return await self.inside("sh", "-c", "find /etc/containerd /etc/docker -type f -exec sha256sum {} + | sort")

    def _at_home(self, text: str, network: Path, sandbox: str) -> str:
        """containerd's default configuration, but for its data, its socket and what pods need on such a machine."""
        directory = self.node.directory
        text = text.replace("/run/containerd/containerd.sock", str(self.node.socket))
        for theirs, ours in {
            "/var/lib/containerd": f"{directory}/root",
            "/run/containerd": f"{directory}/state",
            "/opt/containerd": f"{directory}/opt",
            "/etc/cni/net.d": str(network),
            "restrict_oom_score_adj = false": "restrict_oom_score_adj = true",
        }.items():
            assert theirs in text
            text = text.replace(theirs, ours)
        return re.sub("sandbox = '.*'", f"sandbox = '{sandbox}'", text)

    def _configuration(self) -> dict[str, object]:
        resolver = self.node.directory / "resolv.conf"
        resolver.write_text(f"nameserver {self._dns}\n")
        return {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "featureGates": feature_gates(),
            "containerRuntimeEndpoint": f"unix://{self.node.socket}",
            "authentication": {
                "anonymous": {"enabled": False},
                "webhook": {"enabled": False},
                "x509": {"clientCAFile": str(self._plane.authority)},
            },
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDNS": [self._dns],
            "clusterDomain": "cluster.local",
            "resolvConf": str(resolver),
            # What a container of tests has: cgroups of the first version, which belong to somebody else.
            "failCgroupV1": False,
            "cgroupDriver": "cgroupfs",
            "cgroupsPerQOS": False,
            "enforceNodeAllocatable": [],
            "failSwapOn": False,
            "makeIPTablesUtilChains": False,
            # The defaults for disks. The memory is the whole machine's, and none of the test's business.
            "evictionHard": {
                "nodefs.available": "10%",
                "nodefs.inodesFree": "5%",
                "imagefs.available": "15%",
                "imagefs.inodesFree": "5%",
            },
            # Events of a test are awaited, so they should come soon.
            "nodeStatusUpdateFrequency": "4s",
            "volumePluginDir": str(self.node.directory / "plugins"),
        }


async def publish_pause(registry: Registry, directory: Path) -> None:
    """Give the registry the image that holds pods together."""
    container = (await run("buildah", "from", "scratch")).strip()
    try:
        for path, file in _programs(SLEEP):
            await run("buildah", "copy", "--quiet", container, file, f"/{path}")
        await run("buildah", "config", "--entrypoint", json.dumps([str(SLEEP), "infinity"]), container)
        await run("buildah", "commit", "--quiet", container, f"oci:{directory}:pause")
    finally:
        await run("buildah", "rm", container)
    await registry.push(directory, "pause", PAUSE)


async def publish_runnable(registry: Registry, name: str, layer_bytes: Sequence[int], directory: Path) -> Image:
    """Give the registry an image of layers of these sizes in which `SLEEP` and `CHECKSUM` can be run."""
    files = [
        [(f"layer{number}", random.Random(f"{name} {number}").randbytes(size))]
        for number, size in enumerate(layer_bytes)
    ]
    root = await asyncio.to_thread(build_image, directory, "runnable", {HERE: [_programs(SLEEP, CHECKSUM), *files]})
    await registry.push(directory, "runnable", name)
    return Image(f"{registry.name}/{name}", root, directory)


def _programs(*programs: Path) -> list[tuple[str, Path]]:
    """Programs of this machine with the libraries that they need: paths in an image, and files."""
    listing = subprocess.run(["ldd", *programs], capture_output=True, text=True, timeout=10, check=True).stdout
    paths = dict.fromkeys([*map(str, programs), *re.findall(r"(/\S+) \(0x", listing)])
    return [(path.lstrip("/"), Path(path).resolve()) for path in paths]


_DISK: Final = """\
set -e
cd "$1"
truncate --size "$2" disk.img
mkfs.ext4 -q -m 0 -O ^has_journal disk.img
mkdir disk
mount -o loop disk.img disk
for each in root kubelet agent; do mkdir -p "$each" "disk/$each" && mount --bind "disk/$each" "$each"; done
"""

_MOUNTS: Final = """\
set -e
mkdir "$1/etc" "$1/etc.work"
mount -t overlay -o "lowerdir=/etc,upperdir=$1/etc,workdir=$1/etc.work" overlay /etc
rm -rf /etc/containerd /etc/docker
mkdir /etc/containerd /etc/docker
mount --rbind "$1" "$2"
mount --make-rshared /
exec sleep infinity
"""

_MORE_OF_CONTAINERD: Final = """\
[plugins."io.containerd.grpc.v1.cri".cni]
  conf_dir = "{network}"
  bin_dir = "{network}"
[plugins."io.containerd.cri.v1.runtime".cni]
  conf_dir = "{network}"
  bin_dir = "{network}"
[plugins."io.containerd.cri.v1.images".pinned_images]
  sandbox = "{sandbox}"
"""
