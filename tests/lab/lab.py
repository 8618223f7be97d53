"""`Lab`, which owns a test network and the nodes and registries on it, and stops them all at the end."""

import shutil
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

from tests.lab.disk import mount_disk
from tests.lab.network import claim
from tests.lab.node import Node
from tests.lab.process import run
from tests.lab.registry import Login, Registry
from tests.lab.requirements import require, require_containerd
from tests.support.restarts import assert_no_restart

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from tests.lab.network import Network

FIRST_PORT = 5000

LOG_TAIL_CHARACTERS = 8_000


class Lab:
    """Nodes and registries on one network. Every node is configured for every registry, whichever was added first."""

    def __init__(self, network: Network, stack: AsyncExitStack) -> None:
        self._network = network
        self._stack = stack
        self._nodes: list[Node] = []
        self._registries: list[Registry] = []

    @classmethod
    @asynccontextmanager
    async def open(cls, first_network: int = 0) -> AsyncIterator[Lab]:
        """Open an empty lab. Skip or fail the test if the machine lacks a requirement."""
        require("docker-registry", "ip", "nsenter", "runc", "setpriv", "skopeo", root=True)
        require_containerd()
        with claim(first_network) as network:
            # A container's files are on overlayfs, on which containerd cannot mount its snapshots.
            if "overlay" in await run("stat", "--file-system", "--format=%T", network.directory):
                await mount_disk(network.directory, shutil.disk_usage(network.directory).free)
            async with AsyncExitStack() as stack:
                yield cls(network, stack)
            for log in network.directory.glob("*/*.log"):
                assert_no_restart(log.read_text(errors="replace"))

    @property
    def gateway(self) -> str:
        """The address of this machine on the lab's network."""
        return self._network.gateway

    @property
    def directory(self) -> Path:
        """A temporary directory that is deleted with the lab."""
        return self._network.directory

    @property
    def nodes(self) -> list[Node]:
        """All nodes."""
        return list(self._nodes)

    def node(self, number: int) -> Node:
        """Return the node with this number, counting from 1."""
        assert number > 0, "nodes are counted from 1"
        return self._nodes[number - 1]

    async def add_nodes(self, count: int) -> list[Node]:
        """Add nodes, and return them once their containerd responds."""
        return [await self._add_node() for _ in range(count)]

    async def add_machines(self, count: int) -> list[Node]:
        """Add nodes without starting a containerd on them."""
        return [await self._add_node(containerd=False) for _ in range(count)]

    async def add_registry(self, name: str = "registry.test", login: Login | None = None) -> Registry:
        """Start a registry. With a `login` it requires authentication."""
        port = FIRST_PORT + 2 * len(self._registries)
        directory = self._network.directory / f"registry-{name.replace(':', '-')}"
        registry = Registry(name, directory, self.gateway, port, login)
        self._registries.append(registry)
        self._stack.push_async_callback(registry.stop)
        await registry.start()
        for node in self._nodes:
            node.add_registry(name, registry.url)
        return registry

    def logs(self) -> dict[str, str]:
        """Return the tail of each process's output, by process name."""
        processes = [process for node in self._nodes for process in node.processes]
        processes += [registry.process for registry in self._registries]
        return {process.name: process.log()[-LOG_TAIL_CHARACTERS:] for process in processes}

    async def _add_node(self, *, containerd: bool = True) -> Node:
        number = len(self._nodes) + 1
        namespace, address = self._network.add_namespace(number)
        node = Node(f"n{number}", namespace, address, self._network.directory / f"n{number}")
        self._nodes.append(node)
        self._stack.push_async_callback(node.close)
        for registry in self._registries:
            node.add_registry(registry.name, registry.url)
        if containerd:
            await node.start()
        return node
