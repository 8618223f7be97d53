"""Makes containerd unpack layers from its content store and create image records, using the same calls as a pull.

An unpacked layer is a *snapshot*. containerd extracts each layer itself, so the snapshot equals the one that a pull
would make, and a later pull skips that layer. There are two differences from a pull:

- Every layer is flushed to the disk before its commit. A pull flushes only with `image_pull_with_sync_fs`, but the
  agent cannot follow that setting, because containerd 2 does not report it.
- A layer's annotations are not passed on, so an image cannot choose the labels of its snapshots.

This module loads gRPC, so the agent imports it only when needed. A failed call raises `UnavailableError`.

Source: containerd, core/unpack/unpacker.go.
"""

import asyncio
import secrets
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import grpc
import grpc.aio
from google.protobuf.empty_pb2 import Empty

from mirror.core.error_text import describe_error
from mirror.core.errors import UnavailableError
from mirror.stores.containerd.api import leases_pb2, types_pb2
from mirror.stores.containerd.api import unpacking_pb2 as api
from mirror.stores.containerd.api.introspection_pb2 import PluginsRequest, PluginsResponse
from mirror.stores.containerd.client import LEASE_HEADER, MESSAGE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Mapping, Sequence

    from google.protobuf.message import Message

    from mirror.core.oci import Descriptor, Digest


PODS: Final = "k8s.io"
"""The containerd namespace that the CRI plugin uses for pods and their images."""
DEFAULT_SNAPSHOTTER: Final = "overlayfs"
"""The snapshotter that ctr, nerdctl and Docker use by default."""
ANSWER_S_MAX: Final = 120.0
"""The timeout of all calls except the extraction. It is long because a commit measures all files of its snapshot."""
ABORT_S_MAX: Final = 1.0
"""The timeout for removing an unfinished snapshot. If the removal fails, the snapshot is deleted with its lease."""

_SNAPSHOTTER_TYPE: Final = "io.containerd.snapshotter.v1"
_EXTRACT: Final = "extract-skvaller-"
"""The prefix of the keys of unfinished snapshots."""
_EXISTS: Final = grpc.StatusCode.ALREADY_EXISTS
_MISSING: Final = grpc.StatusCode.NOT_FOUND


class BadLayerError(UnavailableError):
    """containerd cannot extract a layer, or the extracted layer does not match the image's config. Do not retry."""


class Snapshotter(NamedTuple):
    """A snapshotter's name, and its directory as containerd sees it, if containerd reports one."""

    name: str
    directory: Path | None


class Layer(NamedTuple):
    """A layer in the content store.

    - `diff_id` is the digest of the uncompressed tar archive.
    - `chain_id` is the name of the layer's snapshot. It depends on this layer and on all layers below it.
    """

    descriptor: Descriptor
    diff_id: str
    chain_id: str


class Usage(NamedTuple):
    """The bytes and inodes of a snapshot."""

    size: int
    inodes: int


class Unpacker:
    """A connection to one namespace of a containerd. Create it with `connect`."""

    def __init__(self, channel: grpc.aio.Channel, namespace: str) -> None:
        self._channel = channel
        self._namespace = namespace
        self._active: api.UsageRequest | None = None

    async def default_snapshotter(self) -> Snapshotter:
        """The snapshotter that pulls in this namespace use. Outside `PODS`, `DEFAULT_SNAPSHOTTER` is assumed."""
        request = PluginsRequest(filters=[f"type=={_SNAPSHOTTER_TYPE}"])
        plugins = await self._call("introspection.v1.Introspection/Plugins", request, PluginsResponse)
        roots = {each.id: Path(each.exports["root"]) for each in plugins.plugins if each.exports.get("root")}
        if self._namespace != PODS:
            return Snapshotter(DEFAULT_SNAPSHOTTER, roots.get(DEFAULT_SNAPSHOTTER))
        # containerd 2 no longer shows the name in the CRI's status, but the kubelet's image file system is the
        # default snapshotter's directory in every version.
        disks = await self._call("/runtime.v1.ImageService/ImageFsInfo", Empty(), api.ImageFsInfoResponse)
        if not disks.image_filesystems:
            raise UnavailableError("containerd reports no image file system")
        directory = Path(disks.image_filesystems[0].fs_id.mountpoint)
        named = (name for name, root in roots.items() if root == directory)
        return Snapshotter(next(named, directory.name.removeprefix(f"{_SNAPSHOTTER_TYPE}.")), directory)

    async def containers(self) -> Sequence[api.ContainerRecords.Container]:
        """The containers, each with the name of its image and the snapshotter of its runtime handler."""
        return (await self._call("containers.v1.Containers/List", Empty(), api.ContainerRecords)).containers

    async def unpack_layer(self, snapshotter: str, layer: Layer, parent: str, lease: str) -> None:
        """Make the snapshot of one layer, unless it exists. Raises `BadLayerError` or another `UnavailableError`.

        containerd *prepares* an unfinished snapshot under a temporary *key*, extracts the layer into it, and *commits*
        it under the layer's chain ID.

        - `parent` is the chain ID of the layer below, or empty for the lowest layer.
        - `lease` names a containerd lease, which is not the lease of a herd. It keeps the snapshot from being garbage
          collected, even if the snapshot already existed.
        """
        # The key is random. With a fixed key, an agent that is being replaced could commit a snapshot that the new
        # agent has only begun to fill.
        key = f"{_EXTRACT}{secrets.token_hex(6)} {layer.chain_id}"
        labels = {"containerd.io/snapshot.ref": layer.chain_id}
        prepare = api.PrepareRequest(snapshotter=snapshotter, key=key, parent=parent, labels=labels)
        prepared = await self._call("snapshots.v1.Snapshots/Prepare", prepare, api.PrepareResponse, lease, fine=_EXISTS)
        if not prepared.mounts:  # the snapshot exists already
            return
        self._active = api.UsageRequest(snapshotter=snapshotter, key=key)
        try:
            await self._apply(layer, prepared.mounts, lease)
            commit = api.CommitRequest(snapshotter=snapshotter, name=layer.chain_id, key=key, labels=labels)
            await self._call("snapshots.v1.Snapshots/Commit", commit, Empty, lease, fine=_EXISTS)
        finally:
            # Remove the unfinished snapshot. It is left after a failure, and also if a pull has committed the same
            # layer meanwhile. After a successful commit there is nothing to remove.
            self._active = None
            with suppress(UnavailableError, TimeoutError):
                async with asyncio.timeout(ABORT_S_MAX):
                    remove = api.RemoveRequest(snapshotter=snapshotter, key=key)
                    await self._call("snapshots.v1.Snapshots/Remove", remove, Empty, fine=_MISSING)
        await self._label(layer.descriptor.digest, {"containerd.io/uncompressed": layer.diff_id})

    async def _apply(self, layer: Layer, mounts: Sequence[bytes], lease: str) -> None:
        apply = api.ApplyRequest(diff=_descriptor(layer.descriptor), mounts=mounts, sync_fs=True)
        try:
            applied = await self._call("diff.v1.Diff/Apply", apply, api.ApplyResponse, lease, timeout_s=None)
        except UnavailableError as error:
            cause = error.__cause__
            if isinstance(cause, grpc.aio.AioRpcError) and cause.code() is not grpc.StatusCode.UNAVAILABLE:
                raise BadLayerError(str(error)) from error
            raise
        # Without this check, an image could plant its files under the chain ID of another image's layer.
        if applied.applied.digest != layer.diff_id:
            raise BadLayerError(f"layer {layer.descriptor.digest} does not match the image's configuration")

    async def usage(self) -> Usage:
        """What the running `unpack_layer` has written so far. containerd measures it on each call."""
        if self._active is None:
            return Usage(0, 0)
        usage = await self._call("snapshots.v1.Snapshots/Usage", self._active, api.UsageResponse, fine=_MISSING)
        return Usage(usage.size, usage.inodes)

    async def refer(self, digest: Digest, references: Mapping[str, str]) -> None:
        """Make containerd's garbage collection keep the `references` for as long as it keeps the object `digest`.

        The keys of `references` are label suffixes such as `content.l.0` or `snapshot.overlayfs`. The values are
        digests or chain IDs.
        """
        await self._label(digest, {f"containerd.io/gc.ref.{name}": target for name, target in references.items()})

    async def _label(self, digest: Digest, labels: Mapping[str, str]) -> None:
        request = api.UpdateContentRequest()
        request.info.digest = str(digest)
        request.info.labels.update(labels)
        request.update_mask.paths.extend(f"labels.{name}" for name in labels)
        await self._call("content.v1.Content/Update", request, Empty)

    async def create_image(self, name: str, root: Descriptor) -> None:
        """Create an image record. An existing record of that name stays as it is."""
        request = api.CreateImageRequest(image=api.CreateImageRequest.Image(name=name, target=_descriptor(root)))
        await self._call("images.v1.Images/Create", request, Empty, fine=_EXISTS)

    async def copy_lease(self, source: str, target: str) -> None:
        """Add the content, unfinished downloads and finished snapshots of the lease `source` to the lease `target`.

        Unfinished snapshots are skipped. They were left by a crash of containerd or the agent, and cannot be continued.
        """
        request = leases_pb2.ListResourcesRequest(id=source)
        held = await self._call("leases.v1.Leases/ListResources", request, leases_pb2.ListResourcesResponse)
        for resource in held.resources:
            if resource.type.startswith(("content", "ingests", "snapshots")) and not resource.id.startswith(_EXTRACT):
                add = leases_pb2.AddResourceRequest(id=target, resource=resource)
                await self._call("leases.v1.Leases/AddResource", add, Empty)

    async def _call[Reply: Message](
        self,
        method: str,
        request: Message,
        answer: type[Reply],
        lease: str = "",
        *,
        fine: grpc.StatusCode | None = None,
        timeout_s: float | None = ANSWER_S_MAX,
    ) -> Reply:
        """Make a call and return its response, or an empty one if it fails with the status `fine`."""
        call = self._channel.unary_unary(
            method if method.startswith("/") else f"/containerd.services.{method}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=answer.FromString,
        )
        metadata = [("containerd-namespace", self._namespace), *([(LEASE_HEADER, lease)] if lease else [])]
        try:
            reply: Reply = await call(request, metadata=tuple(metadata), timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            if error.code() is fine:
                return answer()
            raise UnavailableError(
                f"containerd failed at {method.rpartition('.')[2]}: {describe_error(error)}"
            ) from error
        return reply


@asynccontextmanager
async def connect(socket: Path, namespace: str) -> AsyncGenerator[Unpacker]:
    """Connect to a namespace of the containerd at `socket`. If it is down, the first call fails."""
    options = [("grpc.max_receive_message_length", MESSAGE_BYTES_MAX), ("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(f"unix:{socket}", options=options) as channel:
        yield Unpacker(channel, namespace)


def _descriptor(descriptor: Descriptor) -> types_pb2.Descriptor:
    return types_pb2.Descriptor(media_type=descriptor.media_type, digest=str(descriptor.digest), size=descriptor.size)
