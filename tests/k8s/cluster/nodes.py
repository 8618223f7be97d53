"""Kubernetes nodes on the lab's machines: a containerd and a kubelet, with their default paths and QoS cgroups.

The machines share one file system, so each node has a mount namespace with its own /etc, /opt, /run, /var/lib and
/var/log. Nothing is prepared there that a new node would not have. /var/lib is a separate disk, which the kubelet
watches with the default eviction thresholds.
"""

import asyncio
import json
import os
import random
import re
import secrets
import signal
import subprocess
from contextlib import suppress
from functools import partial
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

CERTS_D: Final = Path("/etc/containerd/certs.d")
PLUGINS: Final = Path("/usr/lib/cni")
"""From Debian's containernetworking-plugins."""
ZONE: Final = "topology.kubernetes.io/zone"
PAUSE: Final = "pause:1"
"""The image of each pod's sandbox container."""
SLEEP: Final = Path("/bin/sleep")
CHECKSUM: Final = Path("/usr/bin/sha256sum")
READY_S_MAX: Final = 120
DISK_BYTES: Final = 3_000_000_000


class KubeNode:
    """A node of the lab with a kubelet.

    With `as_installed`, containerd has its default `config_path` and no hosts.toml files. Otherwise `CERTS_D` is the
    lab's directory, which says where the registries are.
    """

    def __init__(self, node: Node, plane: ControlPlane, cgroups: Cgroups, *, as_installed: bool) -> None:
        self.node = node
        self.name = node.name
        self.disk = node.directory / "disk"
        self._as_installed = as_installed
        self._plane = plane
        self._cgroups = cgroups
        unshare = ("unshare", "--mount", "--propagation=slave")
        self._holder = node.process("mounts", [*unshare, "sh", "-c", _MOUNTS, "sh", node.directory])
        self.kubelet: Process
        self.kubelet_flags: list[str] = []
        self.kubelet_settings: dict[str, object] = {}
        self.labels = {ZONE: f"zone-{self.name}"}
        """The labels with which the kubelet registers the node."""
        self.pod_subnet = ""
        """Without one, only pods on the host's network can run."""

    async def boot(self, sandbox_image: str, *, discards_layers: bool) -> None:
        """Replace the lab's containerd with one that runs in the node's mount namespace and has never pulled."""
        node, directory = self.node, self.node.directory
        await node.containerd.stop()
        await run("sh", "-c", _DISK, "sh", directory, str(DISK_BYTES))
        await self._holder.start()
        await until((directory / "run" / "mounted").exists, 10)

        text = await self.inside("containerd", "config", "default")
        text = _replace(text, r"sandbox = '.*'", f"sandbox = '{sandbox_image}'")
        # Root lacks CAP_SYS_RESOURCE in the containers in which these tests often run.
        text = _replace(text, "restrict_oom_score_adj = false", "restrict_oom_score_adj = true")
        if discards_layers:
            text = _replace(text, "discard_unpacked_layers = false", "discard_unpacked_layers = true")
        if not self._as_installed:
            await self.inside("mount", "--mkdir", "--bind", node.certs_d, CERTS_D)
            text = _replace(text, r"(\.registry\]\s+config_path = )'.*'", rf"\1'{CERTS_D}'")
        (directory / "config.toml").write_text(text)
        await self.inside("cp", directory / "config.toml", "/etc/containerd/config.toml")

        node.socket.unlink(missing_ok=True)
        node.socket.symlink_to(directory / "run" / "containerd" / "containerd.sock")
        node.containerd = node.process("containerd-of-pods", [*self._enter(), "containerd"])
        await node.start()

    async def join(self, kubelet: Path, dns: str, taint: str = "") -> None:
        """Start the kubelet, which registers the node with the taint if one is given."""
        node = self.node
        settings = node.directory / "kubelet.json"
        settings.write_text(json.dumps(self._configuration(dns) | self.kubelet_settings))
        kubeconfig = self._plane.make_kubeconfig(f"system:node:{self.name}", "system:nodes")
        flags = [
            f"--config={settings}",
            f"--kubeconfig={kubeconfig}",
            f"--hostname-override={self.name}",
            f"--node-ip={node.address}",
            *(f"--node-labels={key}={value}" for key, value in self.labels.items()),
            *([f"--register-with-taints={taint}=:NoSchedule"] if taint else []),
        ]
        self.kubelet = node.process("kubelet", [*self._enter(), kubelet, *flags, *self.kubelet_flags])
        await self.kubelet.start()

    async def start_network(self) -> None:
        """Do the work of a network plugin and of kube-proxy. Before that, the node is not ready and has no Services."""
        directory, api_server = self.node.directory / "cni", self._plane.address
        plugin: dict[str, object] = {"type": "loopback"}
        add_rule = partial(self.node.run, "iptables", "-t", "nat", "-A")
        # The pods need only the API server's Service.
        service = ("-d", SERVICE_ADDRESS, "-p", "tcp", "--dport", "443")
        for chain in ("OUTPUT", "PREROUTING"):
            await add_rule(chain, *service, "-j", "DNAT", "--to-destination", f"{api_server}:{API_PORT}")
        if self.pod_subnet:
            for program in ("ptp", "host-local", "loopback"):
                (directory / program).symlink_to(PLUGINS / program)
            addresses = {"type": "host-local", "subnet": self.pod_subnet, "routes": [{"dst": "0.0.0.0/0"}]}
            plugin = {"type": "ptp", "ipam": addresses}
            await add_rule("POSTROUTING", "-d", api_server, "-j", "MASQUERADE")
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [plugin]}
        (directory / "pods.conflist").write_text(json.dumps(network))

    async def power_off(self) -> None:
        """Cut the node off, and then kill its kubelet and its containers."""
        await run("ip", "link", "set", self.node.link, "down")
        await self.kubelet.kill()
        for pid in await self.processes_of(""):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    async def inside(self, *command: str | Path) -> str:
        """Run a command in the node's mount namespace, and return its output."""
        return await run(*self._enter(), *command)

    async def processes_of(self, word: str) -> list[int]:
        """The processes of this node's containers whose command line contains a word."""
        tasks = (await self.node.ctr("tasks", "ls")).splitlines()[1:]
        pids = [int(task.split()[1]) for task in tasks if task.split()[2] != "STOPPED"]
        return [pid for pid in pids if pid and (not word or word in Path(f"/proc/{pid}/cmdline").read_text())]

    async def files(self) -> str:
        """The checksums of containerd's configuration and hosts.toml files."""
        return await self.inside("sh", "-c", "find /etc/containerd /etc/docker -type f -exec sha256sum {} + | sort")

    def _enter(self) -> list[str | Path]:
        return ["nsenter", f"--mount=/proc/{self._holder.pid}/ns/mnt", "--"]

    def _configuration(self, dns: str) -> dict[str, object]:
        resolver = self.node.directory / "resolv.conf"
        resolver.write_text(f"nameserver {dns}\n")
        certificate = self.node.directory / "kubelet.pem"
        self._plane.write_certificate(certificate, self.node.address)
        return {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "featureGates": feature_gates(),
            # As on EKS, the cluster's CA has signed the certificate, and RBAC decides who may ask the kubelet.
            "tlsCertFile": str(certificate),
            "tlsPrivateKeyFile": str(certificate),
            "authentication": {
                "anonymous": {"enabled": False},
                "webhook": {"enabled": True},
                "x509": {"clientCAFile": str(self._plane.authority)},
            },
            "authorization": {"mode": "Webhook"},
            "clusterDNS": [dns],
            "clusterDomain": "cluster.local",
            "resolvConf": str(resolver),
            # The test machine may have cgroup v1, swap and no systemd.
            "failCgroupV1": False,
            "failSwapOn": False,
            "cgroupDriver": "cgroupfs",
            "cgroupRoot": self._cgroups.create(),
            "makeIPTablesUtilChains": False,
            # A kubelet that needs another sysctl than those in `_MOUNTS` fails, and does not change the machine.
            "protectKernelDefaults": True,
            # The default thresholds for disks. There is none for memory, which all nodes share with the machine.
            "evictionHard": {
                "nodefs.available": "10%",
                "nodefs.inodesFree": "5%",
                "imagefs.available": "15%",
                "imagefs.inodesFree": "5%",
            },
            # Tests wait for changes of the node's status.
            "nodeStatusUpdateFrequency": "4s",
            # The default is in /usr, which the nodes share with the machine.
            "volumePluginDir": str(self.node.directory / "plugins"),
        }


class Cgroups:
    """A root cgroup for each kubelet. With a shared root, each would delete the cgroups of the others' pods."""

    def __init__(self) -> None:
        mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
        self._hierarchies = [Path(path) for _, path, kind, *_ in mounts if kind in {"cgroup", "cgroup2"}]
        self._roots: list[Path] = []

    def create(self) -> str:
        """Create a cgroup in every hierarchy, and return its path for the kubelet."""
        name = f"skvaller-tests-{secrets.token_hex(4)}"
        for hierarchy in self._hierarchies:
            (hierarchy / name).mkdir(exist_ok=True)
            self._roots.append(hierarchy / name)
        return f"/{name}"

    def remove(self) -> None:
        """Remove the cgroups, except those in which a killed process has not exited yet."""
        for root in self._roots:
            for directory, _, _ in os.walk(root, topdown=False):
                with suppress(OSError):
                    Path(directory).rmdir()


def _replace(text: str, pattern: str, new: str) -> str:
    text, count = re.subn(pattern, new, text)
    assert count == 1, f"containerd's default configuration has {pattern} {count} times"
    return text


async def publish_pause(registry: Registry, directory: Path) -> None:
    """Push the sandbox image to the registry."""
    await publish_sleeper(registry, PAUSE, directory)


async def publish_sleeper(registry: Registry, name: str, directory: Path, *programs: Path) -> None:
    """Push an image whose entrypoint sleeps. Further programs make its layer differ from that of the sandbox image."""
    container = (await run("buildah", "from", "scratch")).strip()
    try:
        for path, file in _programs(SLEEP, *programs):
            await run("buildah", "copy", "--quiet", container, file, f"/{path}")
        await run("buildah", "config", "--entrypoint", json.dumps([str(SLEEP), "infinity"]), container)
        await run("buildah", "commit", "--quiet", container, f"oci:{directory}:sleeper")
    finally:
        await run("buildah", "rm", container)
    await registry.push(directory, "sleeper", name)


async def publish_runnable(registry: Registry, name: str, layer_bytes: Sequence[int], directory: Path) -> Image:
    """Push an image that can run `SLEEP` and `CHECKSUM`, and has more layers of these sizes."""
    files = [
        [(f"layer{number}", random.Random(f"{name} {number}").randbytes(size))]
        for number, size in enumerate(layer_bytes)
    ]
    root = await asyncio.to_thread(build_image, directory, "runnable", {HERE: [_programs(SLEEP, CHECKSUM), *files]})
    await registry.push(directory, "runnable", name)
    return Image(f"{registry.name}/{name}", root, directory)


def _programs(*programs: Path) -> list[tuple[str, Path]]:
    """Programs of this machine and their libraries, as pairs of a path in the image and a file."""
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
mkdir -p disk/containerd root cni etc etc.work log opt/cni/bin run
mount --bind disk/containerd root
"""

_MOUNTS: Final = """\
set -e
cd "$1"
mount -t overlay -o "lowerdir=/etc,upperdir=$1/etc,workdir=$1/etc.work" overlay /etc
rm -rf /etc/cni /etc/containerd /etc/docker
mkdir -p /etc/cni/net.d /etc/containerd /etc/docker
mount --bind disk /var/lib
mount --bind log /var/log
mount --bind opt /opt
mount --bind cni /opt/cni/bin
mount --bind cni /etc/cni/net.d
mount --bind run /run
# A kubelet needs these values, which apply to the whole machine. It finds them in plain files instead.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp /run/sysctl.XXXXXX)
  echo "${setting#*=}" > "$file"
  mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /
touch /run/mounted
exec sleep infinity
"""
