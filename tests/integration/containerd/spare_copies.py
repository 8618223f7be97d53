"""A node with spare copies on a small disk, and the store that keeps them there."""

import asyncio
from contextlib import asynccontextmanager

from mirror.core.disk import DiskGuard, Share
from mirror.stores.containerd import ContainerdSettings, ContainerdStore
from tests.integration.containerd.pinning import leased
from tests.lab.disk import mount_disk

PERCENT = 1_000_000
SIZES = {"ext4": (107 * PERCENT, 4 * PERCENT), "xfs": (320_000_000, 10_000_000), "btrfs": (500_000_000, 20_000_000)}
"""The size of a disk, and 4 % of what its file system offers."""


@asynccontextmanager
async def store_of(node, *, keeps_copies=True):
    """Run a store that pins no layers, under a kubelet that evicts pods at 90 %."""
    settings = ContainerdSettings(node.socket, keeps_copies=keeps_copies)
    store, started = ContainerdStore(settings, DiskGuard(Share(12), kubelet=True)), asyncio.Event()

    async def follow():
        async for _ in store.watch():
            started.set()

    async with asyncio.TaskGroup() as tasks:
        following = tasks.create_task(follow())
        await started.wait()
        await store.pins.pin(())
        yield store
        following.cancel()


@asynccontextmanager
async def pins_of(node, **options):
    async with store_of(node, **options) as store:
        yield store.pins


async def node_with_copies(lab, *needs, file_system="ext4"):
    """Return a node, and an image of 4 % of its disk for each need. A cleaner has removed the images."""
    registry, [node] = await lab.add_registry(), await lab.add_nodes(1)
    await node.containerd.stop()
    disk_bytes, layer_bytes = SIZES[file_system]
    await mount_disk(node.root, disk_bytes, file_system)
    await node.start()
    images = [await registry.publish(f"lib/app:{number}", [layer_bytes]) for number in range(len(needs))]
    async with pins_of(node, keeps_copies=False) as pins:
        for image in images:
            await node.pull(image.name)
        assert await leased(node) is None
        pins.keep_copies({image.root.digest: need for image, need in zip(images, needs, strict=True)})  # a reload
        await pins.pin(())
    for image in images:
        await node.remove(image.name)
    await node.collect_garbage()
    return node, images


def whole(node, images):
    return [image.objects() <= node.content() for image in images]
