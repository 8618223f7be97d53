"""Writes an image's layers into containerd one at a time, so that containerd's own pull finds them already there.

By default, containerd's pull fetches three layers at once. From containerd 2.1 on, they use up the node's three
download slots (`max_concurrent_downloads`), so pods would have to wait. Layers that the agent writes use no slot.

containerd identifies an unfinished write by a name, its *ref*. The agent uses the same refs as containerd's pulls, so
either side can resume a download that the other has cancelled. An open write also locks its ref: a pull that needs the
same object waits until the write is closed.

Layers can be unpacked as they arrive (`mirror.prefetch.layer_unpacking`). If a pod wants the image meanwhile, its pull
should wait for the current layer rather than unpack it again. The prefetch job makes it wait by *locking the
configuration*: the job opens a write for the image's configuration and sends no bytes. Only an object that containerd
lacks can be locked, so a job that unpacks writes the configuration last.
"""

import asyncio
import hashlib
from contextlib import AsyncExitStack, aclosing
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, Final, NamedTuple

import orjson

from mirror.core.content.manifest import descriptors
from mirror.core.oci import MANIFEST_BYTES_MAX, Descriptor, check_json_size
from mirror.stores.containerd.client import NewContent
from mirror.stores.containerd.names import SOURCE_LABEL
from mirror.stores.containerd.unpacking import Layer

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Collection

    from mirror.core.content.manifest import Described
    from mirror.core.oci import Digest, Reference
    from mirror.prefetch.job_control import JobControl
    from mirror.prefetch.layer_unpacking import LayerUnpacking
    from mirror.prefetch.own_client import Manifest, OwnConnection
    from mirror.stores.containerd.client import Containerd

    Read = Callable[[int], AsyncGenerator[bytes]]

HASH: Final = "sha256"
"""The digest algorithm with which containerd hashes what is written. The agent cannot write an object whose digest
has another algorithm: `_Writer.put` skips it, and `_Writer.put_all` raises ValueError.
"""

EAGER_SNAPSHOTTERS: Final = frozenset(
    {"aufs", "blockfile", "btrfs", "devmapper", "erofs", "fuse-overlayfs", "native", "overlayfs", "zfs"}
)
"""Snapshotters that unpack whole layers. The others (stargz, nydus, SOCI) fetch a layer lazily, as it is read."""

WRITER_POLL_S_MIN: Final = 0.0125
"""The first pause between two checks whether another writer of an object has finished. It is short because the other
writer is often the job's own lock on the image's configuration, which is about to be released while a pod waits.
"""
WRITER_POLL_S: Final = 0.2
"""The longest pause between two such checks. The pause doubles until it reaches this value."""

_LAYER_TYPES: Final = (
    "application/vnd.oci.image.layer.",
    "application/vnd.docker.image.rootfs.",
    "application/vnd.erofs.layer.",
)


class StoredImage(NamedTuple):
    """An image in containerd's content store.

    - `manifests` has the image's indexes, if any, and then the manifest for this platform.
    - `listed` has the configuration and the layers that this platform's manifest lists.
    - `config` is the content of the configuration.
    """

    manifests: list[Manifest]
    listed: list[Described]
    config: bytes

    def layers(self) -> list[Layer]:
        """Return the layers, ready for unpacking. Raises ValueError for an artifact that is not a container image."""
        blobs = list(filter(_is_layer, self.listed))
        diffs = _diff_ids(self.config or b"{}")
        if not blobs or len(blobs) != len(diffs):
            raise ValueError("it is not a container image")
        described = [Descriptor(str(each.descriptor.get("mediaType")), each.digest, each.size) for each in blobs]
        return list(map(Layer, described, diffs, chain_ids(self.config), strict=False))


async def put_layers(
    containerd: Containerd,
    namespace: str,
    lease: str,
    agent: OwnConnection,
    name: Reference,
    *,
    snapshotters: Collection[str] | None = None,
    control: JobControl,
    unpacking: LayerUnpacking | None,
) -> StoredImage | None:
    """Fetch the parts of an image that containerd lacks, and keep them under the containerd lease `lease`.

    - `agent` is a connection to this agent's own mirror, from which the image `name` is read.
    - `snapshotters` are those that will unpack the image, by default all installed ones. If there is none, or one of
      them is not in `EAGER_SNAPSHOTTERS`, nothing is fetched and the result is None.
    - `control` lets the prefetch worker pause the downloads.
    - `unpacking` unpacks each layer as it arrives, so the call then waits for every blob. Without it, the call skips a
      blob that another pull is writing, or that the agent cannot write (`_Writer.put`).

    Raises `mirror.core.errors.UnavailableError`, `mirror.prefetch.pullers.PullFailedError`, and ValueError for an
    invalid manifest or configuration. With `unpacking`, it also raises ValueError for an artifact that is not a
    container image, and for a blob that has no size or does not use `HASH`.
    """
    # The lowest layers may be unpacked already. They are skipped, because containerd's own pull would not fetch them
    # either. Snapshotters can differ in how many layers they have unpacked, so `choose_count` decides how many to skip:
    #
    # - If the caller names the snapshotters, all of them need the image. Skip only the layers that all of them have.
    # - Otherwise it is unknown which one will be used. Skip the layers that any of them has.
    choose_count = max if snapshotters is None else min
    snapshotters = await containerd.snapshotters() if snapshotters is None else snapshotters
    if not snapshotters or not EAGER_SNAPSHOTTERS.issuperset(snapshotters):
        return None
    writer = _Writer(containerd, namespace, lease, agent, control, awaits_others=bool(unpacking))
    manifests = await agent.manifests(name)
    for manifest in manifests:
        await writer.put(manifest.role, manifest.digest, len(manifest.data), partial(_from, manifest.data))
    listed = descriptors(manifests[-1].data)
    config = next((each for each in listed if each.role == "config"), None)
    if config is None or not 0 < (config.size or 0) <= MANIFEST_BYTES_MAX:
        raise ValueError("it is not a container image")
    image = StoredImage(manifests, listed, b"".join([chunk async for chunk in agent.read(config.digest)]))
    put_config = partial(writer.put, config.role, config.digest, config.size)
    layers = image.layers() if unpacking else []
    chain = chain_ids(image.config)
    unpacked_count = choose_count([await containerd.unpacked(namespace, each, chain) for each in snapshotters])
    for each in listed:
        if each.role == "layer" and not _is_layer(each):
            await writer.download("unknown", each)  # containerd's refs start with this role for other media types
    if unpacking is None:
        await put_config(partial(_from, image.config))
    missing = {each.digest: each for each in list(filter(_is_layer, listed))[unpacked_count:]}
    downloads = {digest: asyncio.create_task(writer.download("layer", each)) for digest, each in missing.items()}
    try:
        if unpacking is None:
            await asyncio.gather(*downloads.values())
        else:
            # `unpacking` can lock the configuration with a write that reads from `_never`. That works only while
            # containerd lacks the configuration, so its real bytes are written last.
            await unpacking.run(layers, downloads, partial(put_config, _never))
            await writer.put_all(config.role, config.digest, config.size, partial(_from, image.config))
    finally:
        for task in downloads.values():
            task.cancel()
        await asyncio.gather(*downloads.values(), return_exceptions=True)
    return image


async def put_blobs(
    containerd: Containerd,
    namespace: str,
    lease: str,
    agent: OwnConnection,
    blobs: Collection[Described],
    *,
    control: JobControl,
    manifests: Collection[Manifest] = (),
) -> None:
    """Store `manifests`, and fetch those `blobs` that containerd lacks, even if they are unpacked. See `put_layers`."""
    writer = _Writer(containerd, namespace, lease, agent, control, awaits_others=True)
    for manifest in manifests:
        await writer.put_all(manifest.role, manifest.digest, len(manifest.data), partial(_from, manifest.data))
    for each in blobs:
        await writer.download(each.role, each)


class _Writer:
    """Writes the objects of one repository into containerd.

    If `awaits_others` is true, a download returns only when its blob is committed, even if another pull is writing it.
    """

    def __init__(
        self,
        containerd: Containerd,
        namespace: str,
        lease: str,
        agent: OwnConnection,
        control: JobControl,
        *,
        awaits_others: bool,
    ) -> None:
        self._containerd = containerd
        self._namespace = namespace
        self._lease = lease
        self._agent = agent
        self._control = control
        self._put_blob = self.put_all if awaits_others else self.put
        self._reading = asyncio.Lock()
        # Two writes may be open, but only one reads: the next blob downloads while containerd commits the previous one.
        self._open = asyncio.Semaphore(2)

    async def download(self, role: str, blob: Described) -> None:
        """Fetch a blob from the agent. Blobs are read one at a time, in the order of the calls."""
        async with self._open:
            await self._control.download(partial(self._download, role, blob))

    async def _download(self, role: str, blob: Described) -> None:
        async def read(start: int) -> AsyncGenerator[bytes]:
            async with aclosing(self._agent.read(blob.digest, start)) as chunks:
                async for chunk in chunks:
                    yield chunk
            # All bytes are read, so the next blob may start while containerd commits this one.
            await read_lock.aclose()

        async with AsyncExitStack() as read_lock:
            await read_lock.enter_async_context(self._reading)
            await self._put_blob(role, blob.digest, blob.size, read)

    async def put(self, role: str, digest: Digest, size: int | None, read: Read) -> None:
        """Write an object, unless containerd has it or another pull is writing it.

        `role` starts the write's ref, as in `layer-sha256:...`. `read` yields the object's bytes from a given offset.

        An object without a size, or whose digest does not use `HASH`, is left to containerd's own pull.
        """
        if size and digest.algorithm == HASH:
            labels = {f"{SOURCE_LABEL}{self._agent.repository.registry}": self._agent.repository.name}
            new = NewContent(f"{role}-{digest}", digest, size, labels)
            await self._containerd.write(self._namespace, self._lease, new, read)

    async def put_all(self, role: str, digest: Digest, size: int | None, read: Read) -> None:
        """Write an object, and return once it is committed. If a pull is writing it, wait, and take over if it stops.

        Raises ValueError for an object without a size, or whose digest does not use `HASH`.
        """
        if not size or digest.algorithm != HASH:
            raise ValueError(f"only containerd's own pull can fetch {digest}")
        await self.put(role, digest, size, read)
        pause_s = WRITER_POLL_S_MIN
        while not await self._containerd.content_info(self._namespace, digest):
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, WRITER_POLL_S)
            await self.put(role, digest, size, read)


def _is_layer(entry: Described) -> bool:
    """Whether containerd unpacks this entry of a manifest.

    An entry of `layers` that states a media type outside `_LAYER_TYPES` is downloaded, but not unpacked.
    """
    media_type = entry.descriptor.get("mediaType")
    return entry.role == "layer" and (media_type is None or str(media_type).startswith(_LAYER_TYPES))


def chain_ids(config: bytes) -> list[str]:
    """Return the chain ID of each layer: containerd's name for the result of unpacking it and all layers below it.

    The list is empty if `config` lists no layers. Raises ValueError if `config` is not JSON or is too large.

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


async def _never(_start: int) -> AsyncGenerator[bytes]:
    """Block until cancelled, without yielding any bytes.

    A write that reads from this stays open and so keeps its lock.
    """
    await asyncio.Event().wait()
    yield b""
