"""A client for the Container Runtime Interface (CRI), the API through which a kubelet uses a runtime.

It lists images, containers and pods, and pulls images. A pull that fails or times out raises `PullError`, and every
other failure raises `UnavailableError`. This module loads gRPC, so the agent imports it only when needed.
"""

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import grpc
import grpc.aio

from mirror.core.error_text import describe_error
from mirror.core.errors import UnavailableError
from mirror.stores.containerd.api.runtime_pb2 import (
    AuthConfig,
    ContainerStatusRequest,
    ContainerStatusResponse,
    ImageSpec,
    ImageStatusRequest,
    ImageStatusResponse,
    ListContainersRequest,
    ListContainersResponse,
    ListImagesRequest,
    ListImagesResponse,
    ListPodSandboxRequest,
    ListPodSandboxResponse,
    PullImageRequest,
    PullImageResponse,
)
from mirror.stores.containerd.client import LEASE_HEADER
from mirror.stores.containerd.runtime import NoCriError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator
    from pathlib import Path

    from google.protobuf.message import Message


ANSWER_S_MAX: Final = 10.0
"""The timeout of every call except a pull."""
MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024
"""The maximum size of a response."""


class PullError(Exception):
    """A pull failed, with the runtime's message. `is_missing` means that the runtime reported "not found"."""

    def __init__(self, message: str, *, is_missing: bool = False) -> None:
        super().__init__(message)
        self.is_missing = is_missing


class Image(NamedTuple):
    """An image on this node. `id` is the digest of its config, by which containers refer to it.

    `tags` look like `docker.io/library/nginx:1.27`, and `digests` like `docker.io/library/nginx@sha256:...`.
    """

    id: str
    tags: tuple[str, ...]
    digests: tuple[str, ...]


class Container(NamedTuple):
    """A running or exited container. In both states, it keeps the kubelet from deleting its image.

    - `names` are the image's name in the pod's spec and its name in the kubelet's request. Either may be the image ID.
    - `pod` is the pod's ID.
    - `restarts` is the container's restart count.
    - `name` is the container's name in the pod's spec.
    """

    id: str
    image_id: str
    names: tuple[str, ...]
    pod: str
    restarts: int
    name: str = ""


class ImageVolume(NamedTuple):
    """An image that a container mounts. The fields are as in `Container`, but `image_id` may also be a full name."""

    image_id: str
    names: tuple[str, ...]


class Cri:
    """A connection to a runtime. Create it with `connect`."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel

    async def has(self, image: str) -> bool:
        """Whether a kubelet finds an image under this name, so that a pod starts without a pull."""
        request = ImageStatusRequest(image=ImageSpec(image=image))
        answer = await self._call("ImageService/ImageStatus", request, ImageStatusResponse)
        return answer.HasField("image")

    async def images(self) -> list[Image]:
        """All images."""
        answer = await self._call("ImageService/ListImages", ListImagesRequest(), ListImagesResponse)
        return [Image(each.id, tuple(each.repo_tags), tuple(each.repo_digests)) for each in answer.images]

    async def containers(self) -> list[Container]:
        """All containers of pods, including those that have exited."""
        answer = await self._call("RuntimeService/ListContainers", ListContainersRequest(), ListContainersResponse)
        return [
            Container(
                each.id,
                each.image_ref,
                (each.image.user_specified_image, each.image.image),
                each.pod_sandbox_id,
                each.metadata.attempt,
                each.metadata.name,
            )
            for each in answer.containers
        ]

    async def image_volumes(self, container: str) -> list[ImageVolume]:
        """The images that the container with this ID mounts; none if the container is gone."""
        request = ContainerStatusRequest(container_id=container)
        answer = await self._call("RuntimeService/ContainerStatus", request, ContainerStatusResponse)
        images = [each.image for each in answer.status.mounts if each.image.image]
        return [ImageVolume(each.image, (each.user_specified_image, each.image)) for each in images]

    async def pods(self) -> dict[str, int]:
        """The creation time of each pod by its ID, in nanoseconds of Unix time."""
        answer = await self._call("RuntimeService/ListPodSandbox", ListPodSandboxRequest(), ListPodSandboxResponse)
        return {each.id: each.created_at for each in answer.items}

    async def stopped_pods(self) -> set[str]:
        """The IDs of the pods that the kubelet has stopped, such as those of finished Jobs."""
        answer = await self._call("RuntimeService/ListPodSandbox", ListPodSandboxRequest(), ListPodSandboxResponse)
        return {each.id for each in answer.items if each.state}

    async def pull(
        self, image: str, login: tuple[str, str] | None, lease: str, timeout_s: float | None, server: str = ""
    ) -> None:
        """Pull and unpack an image. `login` is a user name and a password.

        If `server` is a URL, containerd uses the login only at that host. Otherwise it uses it at every mirror too.

        Raises `PullError` if the pull fails or exceeds `timeout_s`, and `UnavailableError` if the runtime stops or has
        no CRI plugin. Cancelling the call cancels the pull. If `lease` names a containerd lease, the data that a
        cancelled pull has downloaded stays for as long as that lease exists.
        """
        request = PullImageRequest(image=ImageSpec(image=image))
        if login:
            request.auth.CopyFrom(AuthConfig(username=login[0], password=login[1], server_address=server))
        pull = self._method("ImageService/PullImage", request, PullImageResponse)
        try:
            await pull(request, timeout=timeout_s, metadata=((LEASE_HEADER, lease),) if lease else ())
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                raise UnavailableError(f"the runtime broke off: {describe_error(error)}") from error
            if error.code() is grpc.StatusCode.UNIMPLEMENTED and "unknown service" in describe_error(error):
                raise NoCriError("containerd runs without its CRI plugin") from error
            raise PullError(describe_error(error), is_missing=error.code() is grpc.StatusCode.NOT_FOUND) from error

    async def _call[Reply: Message](self, method: str, request: Message, answer: type[Reply]) -> Reply:
        try:
            reply: Reply = await self._method(method, request, answer)(request, timeout=ANSWER_S_MAX)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                return answer()
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                raise NoCriError("containerd runs without its CRI plugin") from error
            raise UnavailableError(
                f"the runtime did not answer ({error.code().name}: {describe_error(error)})"
            ) from error
        return reply

    def _method(self, method: str, request: Message, answer: type[Message]) -> Any:
        return self._channel.unary_unary(
            f"/runtime.v1.{method}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=answer.FromString,
        )


@asynccontextmanager
async def connect(socket: Path) -> AsyncGenerator[Cri]:
    """Connect to the runtime at `socket`. If it is down, the first call fails."""
    options = [("grpc.max_receive_message_length", MESSAGE_BYTES_MAX), ("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(f"unix:{socket}", options=options) as channel:
        yield Cri(channel)
