"""Asks the container runtime for its version, and has it pull an image through the CRI, the API that a kubelet uses."""

import re
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

import grpc
import grpc.aio
from google.protobuf.empty_pb2 import Empty

from mirror.core.error_text import describe_error
from mirror.core.errors import UnavailableError
from mirror.stores.containerd.api.runtime_pb2 import ImageSpec, PullImageRequest, PullImageResponse, VersionResponse

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator
    from pathlib import Path

VERSION_S_MAX: Final = 5.0
"""The timeout of `Runtime.version` and `Runtime.check_pods`."""
PULL_S_MAX: Final = 30.0
"""The timeout of `Runtime.try_pull`.

The doctor uses that method to see where the runtime sends its requests, and the image may name a registry that does not
exist. Looking up that name is slow if the DNS server does not answer.
"""


class NoCriError(UnavailableError):
    """The runtime has no CRI plugin, so a kubelet cannot use it."""


class Runtime:
    """A connection to a runtime. Create it with `open_runtime`."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._version = channel.unary_unary(
            "/containerd.services.version.v1.Version/Version",
            request_serializer=Empty.SerializeToString,
            response_deserializer=VersionResponse.FromString,
        )
        self._pull = channel.unary_unary(
            "/runtime.v1.ImageService/PullImage",
            request_serializer=PullImageRequest.SerializeToString,
            response_deserializer=PullImageResponse.FromString,
        )

        self._disk_use = channel.unary_unary(
            "/runtime.v1.ImageService/ImageFsInfo",
            request_serializer=Empty.SerializeToString,
            response_deserializer=Empty.FromString,
        )

    async def version(self) -> str:
        """The runtime's version, such as `1.7.24~ds1` or `v2.4.2`. Raises `UnavailableError`."""
        answer: VersionResponse = await _call(self._version, Empty(), VERSION_S_MAX)
        return answer.version

    async def check_pods(self) -> None:
        """Check that a kubelet can use the runtime. Raises `NoCriError`, or `UnavailableError` if it is down."""
        # Any CRI call would do. This one needs no arguments, and its result is ignored.
        await _call(self._disk_use, Empty(), VERSION_S_MAX)

    async def try_pull(self, image: str) -> bool:
        """Pull an image without credentials, and return whether that worked. Raises `NoCriError`."""
        try:
            await _call(self._pull, PullImageRequest(image=ImageSpec(image=image)), PULL_S_MAX)
        except NoCriError:
            raise
        except UnavailableError:
            return False
        return True


async def ask_version(socket: Path) -> tuple[int, ...]:
    """The version of the runtime that listens at `socket`; empty when none answers."""
    async with open_runtime(socket) as runtime:
        try:
            return version_number(await runtime.version())
        except UnavailableError:
            return ()


def version_number(text: str) -> tuple[int, ...]:
    """Parse a version such as `v2.4.2` or `1.7.24~ds1`. Returns an empty tuple if the text is not a version."""
    match = re.match(r"v?(\d{1,4})\.(\d{1,4})\.(\d{1,4})", text)
    return tuple(map(int, match.groups())) if match else ()


@asynccontextmanager
async def open_runtime(socket: Path) -> AsyncGenerator[Runtime]:
    """Connect to the runtime at `socket`. If it is down, the first call fails."""
    options = [("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(f"unix:{socket}", options=options) as channel:
        yield Runtime(channel)


async def _call(method: Any, request: Any, timeout_s: float) -> Any:
    try:
        return await method(request, timeout=timeout_s)
    except grpc.aio.AioRpcError as error:
        unimplemented = error.code() is grpc.StatusCode.UNIMPLEMENTED
        raise (NoCriError if unimplemented else UnavailableError)(describe_error(error)) from error
