"""A runtime's images and containers, asked for as a kubelet does (CRI): what is there, what is in use, and pulls.

It loads gRPC, so agents import it when they need it. Every failure is an `UnavailableError`, but that of a pull, which
is a `PullError`.
"""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import grpc
import grpc.aio

from mirror.core.error_text import in_words
from mirror.core.errors import UnavailableError
from mirror.stores.containerd.api.runtime_pb2 import (
    AuthConfig,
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

Reply = TypeVar("Reply", bound="Message")

ANSWER_S_MAX: Final = 10.0
"""How long an answer may take that is no pull."""
MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024


class PullError(Exception):
    """A pull failed; says why in the runtime's words. `is_missing`: it says that there is no such thing."""

    def __init__(self, message: str, *, is_missing: bool = False) -> None:
        super().__init__(message)
        self.is_missing = is_missing


class Image(NamedTuple):
    """An image that is there. `id` is the digest of its configuration, by which containers name it.

    `tags` are like `docker.io/library/nginx:1.27`, `digests` like `docker.io/library/nginx@sha256:...`.
    """

    id: str
    tags: tuple[str, ...]
    digests: tuple[str, ...]


class Container(NamedTuple):
    """A container, whether it runs or has ended: both keep a kubelet from deleting the image.

    `names` are what its pod and its kubelet call the image, which may be the ID again. `pod` is the pod's ID.
    `restarts` is how many containers it had before in this one's place.
    """

    id: str
    image_id: str
    names: tuple[str, ...]
    pod: str
    restarts: int


class Cri:
    """One connection to a runtime. Made by `connect`."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel

    async def has(self, image: str) -> bool:
        """Whether a kubelet finds an image under this name, so that a pod starts without a pull."""
        request = ImageStatusRequest(image=ImageSpec(image=image))
        answer = await self._ask("ImageService/ImageStatus", request, ImageStatusResponse)
        return answer.HasField("image")

    async def images(self) -> list[Image]:
        """All images."""
        answer = await self._ask("ImageService/ListImages", ListImagesRequest(), ListImagesResponse)
        return [Image(each.id, tuple(each.repo_tags), tuple(each.repo_digests)) for each in answer.images]

    async def containers(self) -> list[Container]:
        """All containers of pods, those that ended too."""
        answer = await self._ask("RuntimeService/ListContainers", ListContainersRequest(), ListContainersResponse)
        return [
            Container(
                each.id,
                each.image_ref,
                (each.image.user_specified_image, each.image.image),
                each.pod_sandbox_id,
                each.metadata.attempt,
            )
            for each in answer.containers
        ]

    async def pods(self) -> dict[str, int]:
        """When each pod was made, by its ID; in nanoseconds of Unix time."""
        answer = await self._ask("RuntimeService/ListPodSandbox", ListPodSandboxRequest(), ListPodSandboxResponse)
        return {each.id: each.created_at for each in answer.items}

    async def pull(self, image: str, login: tuple[str, str] | None, lease: str, timeout_s: float | None) -> None:
        """Pull and unpack an image, with a name and password if there are any. Raises `PullError`, or
        `UnavailableError` if the runtime goes away meanwhile or has no CRI plugin.

        If this is cancelled, so is the pull, and what has come stays for as long as the `lease` does, if any.
        """
        request = PullImageRequest(image=ImageSpec(image=image))
        if login:
            request.auth.CopyFrom(AuthConfig(username=login[0], password=login[1]))
        pull = self._method("ImageService/PullImage", request, PullImageResponse)
        try:
            await pull(request, timeout=timeout_s, metadata=((LEASE_HEADER, lease),) if lease else ())
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                raise UnavailableError(f"the runtime broke off: {in_words(error)}") from error
            if error.code() is grpc.StatusCode.UNIMPLEMENTED and "unknown service" in in_words(error):
                raise NoCriError("containerd runs without its CRI plugin") from error
            raise PullError(in_words(error), is_missing=error.code() is grpc.StatusCode.NOT_FOUND) from error

    async def _ask(self, method: str, request: Message, answer: type[Reply]) -> Reply:
        try:
            reply: Reply = await self._method(method, request, answer)(request, timeout=ANSWER_S_MAX)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                raise NoCriError("containerd runs without its CRI plugin") from error
            raise UnavailableError(f"the runtime did not answer ({error.code().name}: {in_words(error)})") from error
        return reply

    def _method(self, method: str, request: Message, answer: type[Message]) -> Any:
        return self._channel.unary_unary(
            f"/runtime.v1.{method}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=answer.FromString,
        )


@asynccontextmanager
async def connect(socket: Path) -> AsyncGenerator[Cri]:
    """A connection to the runtime that listens at `socket`; whether one does, the first call tells."""
    options = [("grpc.max_receive_message_length", MESSAGE_BYTES_MAX), ("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(f"unix:{socket}", options=options) as channel:
        yield Cri(channel)
