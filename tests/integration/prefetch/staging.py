"""A stager on a node's containerd, and the snapshots that it creates."""

from mirror.prefetch.own_client import OwnClient
from mirror.prefetch.staging import RuntimeStager


def stager_of(node, registry, is_needed=lambda _image: None):
    return RuntimeStager(node.socket, None, OwnClient(registry.url, "own key", None, before=None), "k8s.io", is_needed)


async def snapshots(node, snapshotter="overlayfs", namespace="k8s.io"):
    listing = await node.ctr("snapshots", "--snapshotter", snapshotter, "ls", containerd_namespace=namespace)
    return [line for line in listing.splitlines() if "Committed" in line]
