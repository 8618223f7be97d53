"""Creates the lab's private network: one bridge, and a network namespace for each node.

Several test runs can share a machine. Each takes a free number, and holds it with a file lock that the kernel releases
however the run ends. All names and addresses contain that number, so the next run that takes it can find and remove
what a crashed run left behind.
"""

import fcntl
import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

RUNS_MAX = 64
NODES_MAX = 200
COMMAND_TIMEOUT_S = 20.0
LOCKS = Path("/tmp")
"""Links and namespaces have one name on the whole machine, so their locks must not follow TMPDIR."""


class Network:
    """The network of one run, 10.213.<number>.0/24, in which the host is .1. Create it with `claim`."""

    def __init__(self, number: int) -> None:
        self._prefix = f"skvlab{number}"
        self._subnet = f"10.213.{number}"
        self.directory = Path(tempfile.gettempdir(), f"skvaller-lab-{number}.d")
        """A temporary directory that is deleted with the network."""

    @property
    def gateway(self) -> str:
        """The machine's address, where the registries listen."""
        return f"{self._subnet}.1"

    def add_namespace(self, node: int) -> tuple[str, str]:
        """Create the namespace of a node (counting from 1), and return its name and address."""
        assert 0 < node <= NODES_MAX
        namespace, link, address = f"{self._prefix}-n{node}", f"{self._prefix}n{node}", f"{self._subnet}.{10 + node}"
        _ip("netns", "add", namespace)
        _ip("link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", namespace)
        _ip("link", "set", link, "master", self._prefix, "up")
        _ip("-n", namespace, "addr", "add", f"{address}/24", "dev", "eth0")
        _ip("-n", namespace, "link", "set", "eth0", "up")
        _ip("-n", namespace, "link", "set", "lo", "up")
        _ip("-n", namespace, "route", "add", "default", "via", self.gateway)
        return namespace, address

    def set_up(self) -> None:
        """Make the bridge and the directory."""
        # Without a MAC address of its own, a bridge takes the lowest of its ports. A new node could then change it, and
        # the earlier nodes would not reach the gateway until their ARP entries expire.
        _ip("link", "add", self._prefix, "address", "02:00:00:00:00:01", "type", "bridge")
        _ip("addr", "add", f"{self.gateway}/24", "dev", self._prefix)
        _ip("link", "set", self._prefix, "up")
        # Registries send with Reno, because a BBR flow may starve next to others in the queue of a limited link.
        subnet = f"{self._subnet}.0/24"
        _ip("route", "change", subnet, "dev", self._prefix, "src", self.gateway, "congctl", "reno")
        self.directory.mkdir()

    def tear_down(self) -> None:
        """Remove everything that carries this network's number, including the leftovers of earlier runs."""
        # The kernel deletes a namespace asynchronously, and the links into it even later.
        for link in Path("/sys/class/net").glob(f"{self._prefix}n*"):
            with suppress(RuntimeError):  # the link has just disappeared
                _ip("link", "del", link.name)
        for line in _ip("netns", "list").splitlines():
            namespace = line.split()[0]
            if namespace.startswith(f"{self._prefix}-"):
                _end_processes(namespace)
                _ip("netns", "del", namespace)
        if Path("/sys/class/net", self._prefix).exists():
            _ip("link", "del", self._prefix)
        _unmount_below(self.directory)
        shutil.rmtree(self.directory, ignore_errors=True)


@contextmanager
def claim(first: int = 0) -> Iterator[Network]:
    """Claim the lowest free network from `first` on. It starts clean and is removed on exit."""
    for number in range(first, RUNS_MAX):
        with (LOCKS / f"skvaller-lab-{number}.lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            network = Network(number)
            network.tear_down()
            try:
                network.set_up()
                yield network
            finally:
                network.tear_down()
            return
    raise RuntimeError(f"{RUNS_MAX} runs of the lab are under way on this machine")


def _ip(*arguments: str) -> str:
    completed = subprocess.run(
        ["ip", *arguments], capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
    )
    if completed.returncode != 0:
        raise RuntimeError(f"ip {' '.join(arguments)}: {completed.stderr.strip()}")
    return completed.stdout


def _end_processes(namespace: str) -> None:
    """Kill the processes that still run in one of the lab's namespaces, and wait until they are gone."""
    deadline = time.monotonic() + COMMAND_TIMEOUT_S
    while pids := _ip("netns", "pids", namespace).split():
        if time.monotonic() > deadline:
            raise RuntimeError(f"processes {pids} do not leave the namespace {namespace}")
        for pid in pids:
            try:
                os.kill(int(pid), signal.SIGKILL)
            except ProcessLookupError:
                continue
        time.sleep(0.01)


def _unmount_below(directory: Path) -> None:
    mounts = [Path(line.split()[4]) for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    for mount in reversed(mounts):
        if mount.is_relative_to(directory):
            subprocess.run(["umount", "--lazy", mount], check=False, timeout=COMMAND_TIMEOUT_S)
