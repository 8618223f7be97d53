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
from typing import TYPE_CHECKING, Final, NamedTuple

import orjson

from mirror.content.manifest import descriptors
from mirror.oci import MANIFEST_BYTES_MAX, Descriptor, check_json_size
from mirror.stores.containerd.client import NewContent
from mirror.stores.containerd.names import SOURCE_LABEL
from mirror.stores.containerd.unpacking import Layer

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Collection

    from mirror.content.manifest import Described
    from mirror.oci import Digest, Reference
    from mirror.prefetch.own_client import Manifest, OwnConnection
    from mirror.stores.containerd.client import Containerd

HASH: Final = "sha256"
"""containerd tells by this one what it has got. Objects named by another are left to its own pull."""

WHOLE: Final = frozenset(
    {"aufs", "blockfile", "btrfs", "devmapper", "erofs", "fuse-overlayfs", "native", "overlayfs", "zfs"}
)
"""Snapshotters that unpack whole layers. Others (stargz, nydus, SOCI) fetch little of a layer before it is read."""


class StoredImage(NamedTuple):
    """An image in the content store: its manifests from the root down, and what the last one lists."""

    manifests: list[Manifest]
    listed: list[Described]
    config: bytes

    def layers(self) -> list[Layer]:
        """The layers, ready for unpacking. Raises ValueError for an artifact that is no container image."""
        blobs, diffs = [each for each in self.listed if each.role == "layer"], _diff_ids(self.config or b"{}")
        if not blobs or len(blobs) != len(diffs):
            raise ValueError("it is not a container image")
        described = [Descriptor(str(each.descriptor.get("mediaType")), each.digest, each.size) for each in blobs]
        return list(map(Layer, described, diffs, chain_ids(self.config)))


async def put_layers(
    containerd: Containerd,
    namespace: str,
    lease: str,
    agent: OwnConnection,
    name: Reference,
    *,
    snapshotters: Collection[str] | None = None,
) -> StoredImage | None:
    """Fetch what containerd lacks of an image. Objects that others write just then are skipped.

    `snapshotters` are those that will unpack it, by default all that are installed. If one of them may do without whole
    layers, nothing is fetched and the result is None.

    Raises `mirror.errors.UnavailableError`, `mirror.prefetch.pullers.PullFailedError`, and ValueError for a manifest
    that makes no sense.
    """
    # Where containerd deletes layers that it has unpacked, it does not fetch them again for another image.
    skipped = max if snapshotters is None else min
    snapshotters = await containerd.snapshotters() if snapshotters is None else snapshotters
    if not snapshotters or not WHOLE.issuperset(snapshotters):
        return None
    labels = {f"{SOURCE_LABEL}{agent.repository.registry}": agent.repository.name}

    async def put(role: str, digest: Digest, size: int | None, read: Callable[[int], AsyncGenerator[bytes]]) -> None:
        if size and digest.algorithm == HASH:
            await containerd.write(namespace, lease, NewContent(f"{role}-{digest}", digest, size, labels), read)

    manifests = await agent.manifests(name)
    for manifest in manifests:
        await put(manifest.role, manifest.digest, len(manifest.data), partial(_from, manifest.data))
    listed = descriptors(manifests[-1].data)
    layers = [each for each in listed if each.role == "layer"]
    data = b""
    for config in listed:
        if config.role == "config" and 0 < (config.size or 0) <= MANIFEST_BYTES_MAX:
            data = b"".join([chunk async for chunk in agent.read(config.digest)])
            await put(config.role, config.digest, config.size, partial(_from, data))
            chain = chain_ids(data)
            unpacked = [await containerd.unpacked(namespace, each, chain) for each in snapshotters]
            layers = layers[skipped(unpacked) :]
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
    return StoredImage(manifests, listed, data)


def chain_ids(config: bytes) -> list[str]:
    """What containerd calls the unpacked layers of an image, each with those below it; none for what is no image.

    Source: OCI image-spec 1.1, config.md, "Layer ChainID".
    """
    return list(accumulate(_diff_ids(config), lambda below, layer: _sha256(f"{below} {layer}")))


def _diff_ids(config: bytes) -> list[str]:
    document = orjson.loads(check_json_size(config))
    rootfs = document.get("rootfs") if isinstance(document, dict) else None
    layers = rootfs.get("diff_ids") if isinstance(rootfs, dict) else None
    return list(map(str, layers)) if isinstance(layers, list) else []


def _sha256(text: str) -> str:
    return f"sha256:{hashlib.sha256(text.encode()).hexdigest()}"


async def _from(data: bytes, start: int) -> AsyncGenerator[bytes]:
    yield data[start:]
