"""Runs the chart's pod on a node of the lab, in place of a kubelet.

The node's own containerd runs the containers, with exactly the mounts, environment and capabilities of the rendered
DaemonSet. The parts that need a cluster are substituted: the Secret's file, the fields of the downward API, and the
seeds' addresses for a DNS name.
"""

import asyncio
import re
import secrets
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from tests.lab.process import CommandError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tests.k8s.image import Image
    from tests.lab import Node

POLL_S: Final = 0.1
KILL_S_MAX: Final = 10

DEFAULT_CAPABILITIES: Final = (
    *("AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD", "NET_BIND_SERVICE", "NET_RAW"),
    *("SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT"),
)
"""containerd's default capabilities."""
ONE_STREAM: Final = ("sh", "-c", 'exec "$@" 2>&1', "sh")
"""With `--log-uri`, containerd 1.6 can lose what a container writes to standard error just before it exits."""


class Pod:
    """The pod of a DaemonSet on one node. Its containers are started and stopped by name; all end with the block."""

    def __init__(
        self, node: Node, daemon_set: Mapping[str, Any], image: Image, secret: str, environment: Mapping[str, str]
    ) -> None:
        self._spec: Mapping[str, Any] = daemon_set["spec"]["template"]["spec"]
        self._node = node
        self._image = image
        self._environment = environment
        self._fields = {
            "spec.nodeName": node.name,
            "status.hostIP": node.address,
            "metadata.labels['topology.kubernetes.io/zone']": "",
        }
        self._volumes = {volume["name"]: self._volume(volume, secret) for volume in self._spec["volumes"]}
        self._run = secrets.token_hex(4)
        self._running: set[str] = set()
        assert self._spec["hostNetwork"] is True

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for name in sorted(self._running):
            await self.stop(name)

    async def start(self, name: str, command: list[str] | None = None) -> None:
        """Start the container of that name, with `command` when one is given instead of its own."""
        container = next(container for container in self._spec["containers"] if container["name"] == name)
        await self._run_one(container, "--detach", "--log-uri", f"file://{self._log(name)}", command=command)
        self._running.add(name)

    def has_configured(self) -> bool:
        """Whether the container `hosts` has reported that containerd is configured."""
        return Path(self._volumes["startup"], "configured").exists()

    async def ready(self) -> bool:
        """Whether the agent's readiness probe succeeds, made on the node as its kubelet makes it."""
        [agent] = [container for container in self._spec["containers"] if container["name"] == "agent"]
        get = agent["readinessProbe"]["httpGet"]
        url = f"http://{get['host']}:{get['port']}{get['path']}"
        limit = str(agent["readinessProbe"]["timeoutSeconds"])
        try:
            await self._node.run("curl", "--silent", "--fail", "--max-time", limit, url)
        except CommandError:
            return False
        return True

    async def _run_one(self, container: Mapping[str, Any], *how: str, command: list[str] | None = None) -> str:
        own = container.get("command", self._image.entrypoint) + container.get("args", [])
        words = ["run", *how, "--net-host", "--cpu-shares=0", "--seccomp", *self._rights(container["securityContext"])]
        words += [word for entry in self._variables(container) for word in ("--env", entry)]
        # As containerd does for a kubelet: what is mounted in another mount comes after that one.
        mounts = sorted(container["volumeMounts"], key=lambda mount: mount["mountPath"].count("/"))
        words += [word for mount in mounts for word in ("--mount", self._mount(mount))]
        root = str(self._image.root)
        return await self._ctr(*words, "--rootfs", root, self._id(container["name"]), *ONE_STREAM, *(command or own))

    async def stop(self, name: str, signal: str = "SIGTERM") -> None:
        """Let a container end as a kubelet does: `signal`, and SIGKILL when the grace period is over."""
        with suppress(CommandError):  # it has ended by itself
            await self._ctr("tasks", "kill", "--signal", signal, self._id(name))
        try:
            await self.ended(name, self._spec["terminationGracePeriodSeconds"])
        except TimeoutError:
            await self._ctr("tasks", "kill", "--signal", "SIGKILL", self._id(name))
            await self.ended(name, KILL_S_MAX)
        await self._ctr("tasks", "rm", self._id(name))
        await self._ctr("containers", "rm", self._id(name))
        self._running.remove(name)

    async def ended(self, name: str, timeout_s: float) -> None:
        """Wait until a container ends by itself. Raises `TimeoutError`."""
        async with asyncio.timeout(timeout_s):
            while re.search(rf"^{self._id(name)} .*RUNNING", await self._ctr("tasks", "ls"), re.MULTILINE):
                await asyncio.sleep(POLL_S)

    def log(self, name: str) -> str:
        """A container's output."""
        return self._log(name).read_text()

    async def _ctr(self, *arguments: str) -> str:
        return await self._node.ctr(*arguments, containerd_namespace="pods")

    def _log(self, name: str) -> Path:
        return self._node.directory / f"container-{name}.log"

    def _id(self, name: str) -> str:
        """A container's ID. It must be unique on the machine, because runc keeps the state of all nodes in one
        directory.
        """
        return f"{self._node.namespace}-{self._run}-{name}"

    def _volume(self, volume: Mapping[str, Any], secret: str) -> str:
        if "hostPath" in volume:
            path = Path(volume["hostPath"]["path"])
            if volume["hostPath"]["type"] == "DirectoryOrCreate":
                path.mkdir(parents=True, exist_ok=True)
            exists = path.is_file() if volume["hostPath"]["type"] == "File" else path.is_dir()
            assert exists, f"a kubelet would not start the pod without {path}"
            return str(path)
        directory = self._node.directory / f"volume-{volume['name']}"
        directory.mkdir()
        if "secret" in volume:
            (directory / "secret").write_text(secret)
        if volume["name"] == "config":  # empty, as with the chart's defaults
            (directory / "skvaller.toml").touch()
        return str(directory)

    def _variables(self, container: Mapping[str, Any]) -> list[str]:
        variables = dict(entry.split("=", 1) for entry in self._image.environment)
        for entry in container.get("env", []):
            value = entry.get("value")
            variables[entry["name"]] = (
                self._fields[entry["valueFrom"]["fieldRef"]["fieldPath"]] if value is None else value
            )
        return [f"{name}={value}" for name, value in {**variables, **self._environment}.items()]

    def _mount(self, mount: Mapping[str, Any]) -> str:
        propagation = {"HostToContainer": "rslave", None: "rprivate"}[mount.get("mountPropagation")]
        options = f"rbind:{propagation}:{'ro' if mount.get('readOnly') else 'rw'}"
        return f"type=bind,src={self._volumes[mount['name']]},dst={mount['mountPath']},options={options}"

    def _rights(self, context: Mapping[str, Any]) -> list[str]:
        """The flags for a security context of the form that the chart has; `ctr` always sets no_new_privs."""
        assert context["allowPrivilegeEscalation"] is False
        assert context["readOnlyRootFilesystem"] is True
        assert context["capabilities"]["drop"] == ["ALL"]
        kept = context["capabilities"].get("add", [])
        return ["--read-only", *(f"--cap-drop=CAP_{name}" for name in DEFAULT_CAPABILITIES if name not in kept)]
