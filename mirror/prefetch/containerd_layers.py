"""Puts an image's layers into containerd, one after the other, so that containerd's own pull finds them.

That pull would fetch three at a time, and from containerd 2.1 on it takes them from the three downloads that the whole
node may have (`max_concurrent_downloads`): pods would wait for it. What comes this way takes none.

Objects are written under the names that containerd's pulls have for them, so each goes on where the other was
cancelled.
"""

from __future__ import annotations

import asyncio
import hashlib
from contextlib import aclosing
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, Final

import orjson

from mirror.content.manifest import descriptors
from mirror.oci import MANIFEST_BYTES_MAX, check_json_size
from mirror.stores.containerd.client import NewContent
from mirror.stores.containerd.names import SOURCE_LABEL

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from mirror.content.manifest import Described
    from mirror.oci import Digest, Reference
    from mirror.prefetch.own_client import OwnConnection
    from mirror.stores.containerd.client import Containerd

HASH: Final = "sha256"
"""containerd tells by this one what it has got. Objects named by another are left to its own pull."""

WHOLE: Final = frozenset({"aufs", "blockfile", "btrfs", "devmapper", "erofs", "native", "overlayfs", "zfs"})
"""containerd's own snapshotters. Others (stargz, nydus, SOCI) fetch little of a layer before it is read."""


async def put_layers(containerd: Containerd, namespace: str, lease: str, agent: OwnConnection, name: Reference) -> None:
    """Fetch what containerd lacks of an image. Objects that others write just then are passed over.

    Nothing is fetched where a snapshotter is installed that may do without whole layers.

    Raises `mirror.errors.UnavailableError`, `mirror.prefetch.pullers.PullFailedError`, and ValueError for a manifest
    that makes no sense.
    """
    snapshotters = await containerd.snapshotters()
    if not WHOLE.issuperset(snapshotters):
        return
    labels = {f"{SOURCE_LABEL}{agent.repository.registry}": agent.repository.name}

    async def put(role: str, digest: Digest, size: int | None, read: Callable[[int], AsyncGenerator[bytes]]) -> None:
        if size and digest.algorithm == HASH:
            await containerd.write(namespace, lease, NewContent(f"{role}-{digest}", digest, size, labels), read)

    manifests = await agent.manifests(name)
    for manifest in manifests:
        await put(manifest.role, manifest.digest, len(manifest.data), partial(_from, manifest.data))
    listed = descriptors(manifests[-1].data)
    layers = [each for each in listed if each.role == "layer"]
    for config in listed:
        if config.role == "config" and 0 < (config.size or 0) <= MANIFEST_BYTES_MAX:
            data = b"".join([chunk async for chunk in agent.read(config.digest)])
            await put(config.role, config.digest, config.size, partial(_from, data))
            # Where containerd deletes layers that it has unpacked, it does not fetch them again for another image.
            chain = chain_ids(data)
            unpacked = [await containerd.unpacked(namespace, each, chain) for each in snapshotters]
            layers = layers[max(unpacked, default=0) :]
    reading, open_ = asyncio.Lock(), asyncio.Semaphore(2)

    async def read(digest: Digest, start: int) -> AsyncGenerator[bytes]:
        async with reading, aclosing(agent.read(digest, start)) as chunks:
            async for chunk in chunks:
                yield chunk

    async def put_layer(layer: Described) -> None:
        async with open_:  # while containerd brings one to the disk, the next one comes
            await put(layer.role, layer.digest, layer.size, partial(read, layer.digest))

    try:
        async with asyncio.TaskGroup() as group:
            for layer in layers:
                group.create_task(put_layer(layer))
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None


def chain_ids(config: bytes) -> list[str]:
    """What containerd calls the unpacked layers of an image, each with those below it; none for what is no image.

    Source: OCI image-spec 1.1, config.md, "Layer ChainID".
    """
    document = orjson.loads(check_json_size(config))
    rootfs = document.get("rootfs") if isinstance(document, dict) else None
    layers = rootfs.get("diff_ids") if isinstance(rootfs, dict) else None
    if not isinstance(layers, list):
        return []
    return list(accumulate(map(str, layers), lambda below, layer: _sha256(f"{below} {layer}")))


def _sha256(text: str) -> str:
    return f"sha256:{hashlib.sha256(text.encode()).hexdigest()}"


async def _from(data: bytes, start: int) -> AsyncGenerator[bytes]:
    yield data[start:]
