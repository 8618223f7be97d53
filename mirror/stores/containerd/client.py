"""containerd's gRPC API, as far as it is used, with typed answers and this package's errors.

Every failure is an `UnavailableError` that tells in one line what containerd (or the socket) said.
"""

from __future__ import annotations

import time
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import grpc
import grpc.aio
from google.protobuf.empty_pb2 import Empty

from mirror.compat import released
from mirror.core.content.verification import VERIFY_FIRST_BYTES_MAX
from mirror.core.error_text import in_words
from mirror.core.errors import UnavailableError
from mirror.core.oci import Digest, InvalidReferenceError
from mirror.stores.containerd.api.content_pb2 import (
    COMMIT,
    STAT,
    WRITE,
    Info,
    InfoRequest,
    InfoResponse,
    ListContentRequest,
    ListContentResponse,
    UpdateRequest,
    WriteContentRequest,
    WriteContentResponse,
)
from mirror.stores.containerd.api.events_pb2 import Envelope, SubscribeRequest
from mirror.stores.containerd.api.images_pb2 import (
    DeleteImageRequest,
    GetImageRequest,
    GetImageResponse,
    Image,
    ListImagesRequest,
    ListImagesResponse,
)
from mirror.stores.containerd.api.introspection_pb2 import PluginsRequest, PluginsResponse
from mirror.stores.containerd.api.leases_pb2 import (
    AddResourceRequest,
    CreateRequest,
    CreateResponse,
    DeleteRequest,
    DeleteResourceRequest,
    ListRequest,
    ListResourcesRequest,
    ListResourcesResponse,
    ListResponse,
    Resource,
)
from mirror.stores.containerd.api.snapshots_pb2 import StatSnapshotRequest

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence

    from google.protobuf.message import Message

    from mirror.stores.containerd.api.content_pb2 import WriteAction

CALL_TIMEOUT_S: Final = 5.0
"""How long containerd may take for one answer; it needs a millisecond unless it hangs."""

SIZE_TIMEOUT_S: Final = 0.5
"""The same while a client waits for an object whose size is asked for."""

MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024
"""The largest listing that is read: about 100,000 image records, or more than 500,000 objects of a lease."""

COLLECTION_TIMEOUT_S: Final = 60.0
"""How long a garbage collection is waited for. It deletes some gigabytes in a second."""

LEASE_S: Final = 24 * 3600.0
"""The default lifetime of a lease. Every lease of the agent expires, so none outlives an uninstall for good."""

EXPIRES_LABEL: Final = "containerd.io/gc.expire"
LEASE_HEADER: Final = "containerd-lease"

if not TYPE_CHECKING:  # names of the first release
    __getattr__ = released.names_of(__name__)


class NewContent(NamedTuple):
    """An object to be written: what the writing is called, its digest, its size in bytes, and what is noted about it.

    containerd's own pulls call it by the object's role and digest, like `layer-sha256:...` (`remotes.MakeRefKey`).
    """

    ref: str
    digest: Digest
    size: int
    labels: Mapping[str, str]


class Containerd:
    """One connection to a containerd. Made by `connect`."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        def call(path: str, request: type[Message], response: type[Message]) -> Callable[..., Any]:
            stub: Callable[..., Any] = channel.unary_unary(
                f"/containerd.services.{path}",
                request_serializer=request.SerializeToString,
                response_deserializer=response.FromString,
            )
            return stub

        self._plugins = call("introspection.v1.Introspection/Plugins", PluginsRequest, PluginsResponse)
        self._images = call("images.v1.Images/List", ListImagesRequest, ListImagesResponse)
        self._image = call("images.v1.Images/Get", GetImageRequest, GetImageResponse)
        self._delete_image = call("images.v1.Images/Delete", DeleteImageRequest, Empty)
        self._content_info = call("content.v1.Content/Info", InfoRequest, InfoResponse)
        self._update_content = call("content.v1.Content/Update", UpdateRequest, InfoResponse)
        self._list_content = channel.unary_stream(
            "/containerd.services.content.v1.Content/List",
            request_serializer=ListContentRequest.SerializeToString,
            response_deserializer=ListContentResponse.FromString,
        )
        self._write = channel.stream_stream(
            "/containerd.services.content.v1.Content/Write",
            request_serializer=WriteContentRequest.SerializeToString,
            response_deserializer=WriteContentResponse.FromString,
        )
        self._snapshot = call("snapshots.v1.Snapshots/Stat", StatSnapshotRequest, Empty)
        self._create_lease = call("leases.v1.Leases/Create", CreateRequest, CreateResponse)
        self._delete_lease = call("leases.v1.Leases/Delete", DeleteRequest, Empty)
        self._list_leases = call("leases.v1.Leases/List", ListRequest, ListResponse)
        self._add_resource = call("leases.v1.Leases/AddResource", AddResourceRequest, Empty)
        self._delete_resource = call("leases.v1.Leases/DeleteResource", DeleteResourceRequest, Empty)
        self._list_resources = call("leases.v1.Leases/ListResources", ListResourcesRequest, ListResourcesResponse)
        self._subscribe = channel.unary_stream(
            "/containerd.services.events.v1.Events/Subscribe",
            request_serializer=SubscribeRequest.SerializeToString,
            response_deserializer=Envelope.FromString,
        )

    async def content_directory(self) -> Path:
        """The directory of the content store, as containerd sees it."""
        request = PluginsRequest(filters=["type==io.containerd.content.v1"])
        with _failures_told():
            response: PluginsResponse = await self._plugins(request, timeout=CALL_TIMEOUT_S)
        for plugin in response.plugins:
            if root := plugin.exports.get("root"):
                return Path(root)
        raise UnavailableError("containerd names no content directory: it has no local content store")

    async def images(self, namespace: str) -> Sequence[Image]:
        """All image records of a namespace; none when the namespace does not exist."""
        with _failures_told():
            response: ListImagesResponse = await self._images(
                ListImagesRequest(), metadata=_in(namespace), timeout=CALL_TIMEOUT_S
            )
        return response.images

    async def image(self, namespace: str, name: str) -> Image | None:
        """One image record; None when there is none of that name."""
        response = GetImageResponse()
        with _failures_told(fine=grpc.StatusCode.NOT_FOUND):
            response = await self._image(GetImageRequest(name=name), metadata=_in(namespace), timeout=CALL_TIMEOUT_S)
        return response.image if response.HasField("image") else None

    async def content_info(self, namespace: str, digest: Digest) -> Info | None:
        """An object's labels and the time of its arrival in a namespace; None when it is not there."""
        info = await self._info(namespace, digest, CALL_TIMEOUT_S)
        return info if info.digest else None

    async def labelled_content(self, namespace: str, label: str) -> list[Info]:
        """The objects of a namespace that have a label."""
        request = ListContentRequest(filters=[f'labels."{label}"'])
        with _failures_told():
            listing = self._list_content(request, metadata=_in(namespace), timeout=COLLECTION_TIMEOUT_S)
            return [info async for response in listing for info in response.info]

    async def set_content_labels(self, namespace: str, digest: Digest, labels: Mapping[str, str]) -> Info | None:
        """Set some labels of an object and leave the others; an empty value deletes one. Returns as `content_info`."""
        assert labels, "without a mask containerd replaces all labels"
        mask = UpdateRequest.FieldMask(paths=[f"labels.{name}" for name in labels])
        request = UpdateRequest(info=Info(digest=str(digest), labels=labels), update_mask=mask)
        response = InfoResponse()
        with _failures_told(fine=grpc.StatusCode.NOT_FOUND):
            response = await self._update_content(request, metadata=_in(namespace), timeout=CALL_TIMEOUT_S)
        return response.info if response.HasField("info") else None

    async def content_labels(self, namespace: str, digest: Digest) -> Mapping[str, str]:
        """What is noted about an object in a namespace; nothing when it is not there."""
        labels: Mapping[str, str] = (await self._info(namespace, digest, CALL_TIMEOUT_S)).labels
        return labels

    async def content_size(self, namespace: str, digest: Digest) -> int | None:
        """How many bytes an object had when it was committed; None when it is not in the namespace."""
        size: int = (await self._info(namespace, digest, SIZE_TIMEOUT_S)).size
        return size or None

    async def _info(self, namespace: str, digest: Digest, timeout_s: float) -> Info:
        response = InfoResponse()
        with _failures_told(fine=grpc.StatusCode.NOT_FOUND):
            response = await self._content_info(
                InfoRequest(digest=str(digest)), metadata=_in(namespace), timeout=timeout_s
            )
        info: Info = response.info
        return info

    async def write(
        self,
        namespace: str,
        lease: str,
        new: NewContent,
        read: Callable[[int], AsyncGenerator[bytes]],
    ) -> None:
        """Put an object into a namespace, where the lease holds it. Does nothing if it is there, or another writes it.

        `read` gives its bytes from a position on. If this is cancelled, what has come stays as long as the lease does,
        and whoever writes under the same reference next goes on there. Wrong bytes do not stay. Only for SHA-256.
        """
        call = self._write(metadata=(*_in(namespace), (LEASE_HEADER, lease)))

        async def ask(action: WriteAction, **fields: Any) -> WriteContentResponse:
            if not call.done():  # else reading tells why
                await call.write(WriteContentRequest(action=action, ref=new.ref, **fields))
            answer: WriteContentResponse = await call.read()
            return answer

        whole = {"total": new.size, "expected": str(new.digest)}
        try:
            with _failures_told(grpc.StatusCode.ALREADY_EXISTS):
                try:
                    answer = await ask(STAT, **whole)
                except grpc.aio.AioRpcError as error:
                    if error.code() is grpc.StatusCode.UNAVAILABLE:
                        return
                    raise
                try:
                    if answer.offset < new.size:
                        async with aclosing(read(answer.offset)) as chunks:
                            async for chunk in chunks:
                                answer = await ask(WRITE, offset=answer.offset, data=chunk)
                except UnavailableError:
                    if answer.offset < VERIFY_FIRST_BYTES_MAX:  # then they may have ended because they are wrong
                        await ask(WRITE, offset=0)
                    raise
                if answer.digest != str(new.digest):
                    await ask(WRITE, offset=0)
                    raise UnavailableError(f"other bytes came than those of {new.digest}")
                await ask(COMMIT, offset=new.size, labels=new.labels, **whole)
        finally:
            call.cancel()

    async def snapshotters(self) -> list[str]:
        """What it could unpack layers with, also what does not work here."""
        request = PluginsRequest(filters=["type==io.containerd.snapshotter.v1"])
        with _failures_told():
            response: PluginsResponse = await self._plugins(request, timeout=CALL_TIMEOUT_S)
        return [plugin.id for plugin in response.plugins]

    async def unpacked(self, namespace: str, snapshotter: str, chain: Sequence[str]) -> int:
        """How many layers of a chain a snapshotter has, from the lowest on; 0 if it does not work here."""
        for number, key in enumerate(chain):
            request = StatSnapshotRequest(snapshotter=snapshotter, key=key)
            try:
                await self._snapshot(request, metadata=_in(namespace), timeout=CALL_TIMEOUT_S)
            except grpc.aio.AioRpcError:
                return number
        return len(chain)

    async def create_lease(self, namespace: str, lease: str, ends_at: float | None = None) -> None:
        """Create a flat lease that expires at `ends_at` (Unix time), by default after `LEASE_S`.

        An existing lease stays as it is, and a missing namespace is created. A flat lease holds only the objects that
        are added to it. Otherwise an image's config would also hold its unpacked snapshots.
        """
        flat = {"containerd.io/gc.flat": "true"}
        await self.create_passing_lease(namespace, lease, flat, time.time() + LEASE_S if ends_at is None else ends_at)

    async def create_passing_lease(self, namespace: str, lease: str, labels: Mapping[str, str], ends_at: float) -> None:
        """Create a lease with these labels that expires at `ends_at` (Unix time). An existing lease stays as it is."""
        until = datetime.fromtimestamp(int(ends_at), UTC).isoformat().replace("+00:00", "Z")
        request = CreateRequest(id=lease, labels={**labels, EXPIRES_LABEL: until})
        with _failures_told(fine=grpc.StatusCode.ALREADY_EXISTS):
            await self._create_lease(request, metadata=_in(namespace), timeout=CALL_TIMEOUT_S)

    async def lease_expiries(self, namespace: str) -> dict[str, float]:
        """When each lease of a namespace expires, in Unix time; 0 for a lease without a valid expiry."""
        expiries = {}
        for name, labels in (await self.leases(namespace)).items():
            try:
                expiries[name] = datetime.fromisoformat(labels.get(EXPIRES_LABEL, "")).timestamp()
            except ValueError:
                expiries[name] = 0.0
        return expiries

    async def leases(self, namespace: str) -> Mapping[str, Mapping[str, str]]:
        """The labels of all leases of a namespace, by the leases' names."""
        with _failures_told():
            response: ListResponse = await self._list_leases(
                ListRequest(), metadata=_in(namespace), timeout=CALL_TIMEOUT_S
            )
        return {lease.id: lease.labels for lease in response.leases}

    async def delete_image(self, namespace: str, name: str) -> None:
        """Delete an image record; none is fine."""
        with _failures_told(fine=grpc.StatusCode.NOT_FOUND):
            await self._delete_image(DeleteImageRequest(name=name), metadata=_in(namespace), timeout=CALL_TIMEOUT_S)

    async def delete_lease(self, namespace: str, lease: str, *, collect: bool = False) -> None:
        """Let go of a lease with all that it holds; none is fine.

        What nothing else holds is deleted at the next garbage collection. That may wait for a hundred further changes,
        which on a quiet node is never; with `collect` there is one at once, and it is waited for.
        """
        request = DeleteRequest(id=lease, sync=collect)
        with _failures_told(fine=grpc.StatusCode.NOT_FOUND):
            await self._delete_lease(
                request, metadata=_in(namespace), timeout=COLLECTION_TIMEOUT_S if collect else CALL_TIMEOUT_S
            )

    async def leased(self, namespace: str, lease: str) -> set[Digest]:
        """The content that a lease holds, whether it is there or not."""
        with _failures_told():
            response: ListResourcesResponse = await self._list_resources(
                ListResourcesRequest(id=lease), metadata=_in(namespace), timeout=CALL_TIMEOUT_S
            )
        held = set()
        for resource in response.resources:
            with suppress(InvalidReferenceError):
                held.add(Digest.parse(resource.id))
        return held

    async def hold(self, namespace: str, lease: str, digest: Digest) -> None:
        """Put content into a lease, whether it is there (yet) or not."""
        request = AddResourceRequest(id=lease, resource=_content(digest))
        with _failures_told():
            await self._add_resource(request, metadata=_in(namespace), timeout=CALL_TIMEOUT_S)

    async def release(self, namespace: str, lease: str, digest: Digest) -> None:
        """Take content out of a lease. Garbage collection follows by itself."""
        request = DeleteResourceRequest(id=lease, resource=_content(digest))
        with _failures_told():
            await self._delete_resource(request, metadata=_in(namespace), timeout=CALL_TIMEOUT_S)

    async def events(self, kind: str, namespaces: Sequence[str]) -> AsyncGenerator[Envelope, None]:
        """Every creation, change and deletion of a record from now on, until containerd goes away.

        `kind` is images or containers.
        """
        filters = [f'namespace=="{namespace}",topic~="^/{kind}/"' for namespace in namespaces]
        with _failures_told():
            async for envelope in self._subscribe(SubscribeRequest(filters=filters)):
                yield envelope
        raise UnavailableError("containerd ended the stream of events")

    def image_events(self, namespaces: Sequence[str]) -> AsyncGenerator[Envelope, None]:
        """The `events` of image records."""
        return self.events("images", namespaces)


@asynccontextmanager
async def connect(socket: Path) -> AsyncGenerator[Containerd, None]:
    """A connection to the containerd that listens at `socket`; whether one does, the first call tells."""
    options = [
        ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
        # Channels of one process share connections, and with them minutes of back-off after a failure. A caller
        # that connects anew wants to try at once.
        ("grpc.use_local_subchannel_pool", 1),
    ]
    async with grpc.aio.insecure_channel(f"unix:{socket}", options=options) as channel:
        yield Containerd(channel)


def _in(namespace: str) -> tuple[tuple[str, str], ...]:
    return (("containerd-namespace", namespace),)


def _content(digest: Digest) -> Resource:
    return Resource(id=str(digest), type="content")


@contextmanager
def _failures_told(fine: grpc.StatusCode | None = None) -> Iterator[None]:
    try:
        yield
    except grpc.aio.AioRpcError as error:
        if error.code() is fine:
            return
        raise UnavailableError(f"containerd did not answer ({error.code().name}: {in_words(error)})") from error
