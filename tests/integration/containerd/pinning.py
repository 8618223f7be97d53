"""Nodes whose containerd discards layers, and the lease that pins them."""

from mirror.core.errors import UnavailableError
from mirror.core.oci import Digest
from mirror.stores.containerd.connection import connect
from mirror.stores.containerd.pin_lease import LEASE
from tests.lab import Lab, Node


async def add_discarding_node(lab: Lab) -> Node:
    """A node whose containerd discards unpacked layers."""
    (node,) = await lab.add_nodes(1)
    node.configure(discard_unpacked_layers=True)
    await node.containerd.stop()
    await start_as_after_a_pull(node)
    return node


async def start_as_after_a_pull(node: Node) -> None:
    """Start containerd, with the blobs' directory in place and its first garbage collection over.

    Else a pull of under 0.1 s may lose its layer before the pin comes.
    """
    (node.content_dir / "blobs" / "sha256").mkdir(parents=True, exist_ok=True)
    await node.start()
    await node.collect_garbage()


async def leased(node: Node, namespace: str = "k8s.io") -> set[Digest] | None:
    """What the agent's lease holds; None when there is no lease."""
    async with connect(node.socket) as containerd:
        try:
            return await containerd.leased(namespace, LEASE)
        except UnavailableError:
            return None
