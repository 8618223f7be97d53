"""Has containerd's transfer service pull straight from a server, without the node's hosts.toml files and logins.

This module loads gRPC, so the agent imports it only when needed.
"""

from typing import TYPE_CHECKING, Final

import grpc
import grpc.aio

from mirror.core.error_text import describe_error
from mirror.core.errors import UnavailableError
from mirror.stores.containerd.api.transfer_pb2 import TransferRequest
from mirror.stores.containerd.cri import PullError

if TYPE_CHECKING:
    from pathlib import Path

_NAMESPACE: Final = ("containerd-namespace", "k8s.io")
_NOT_ASKED: Final = frozenset({grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.UNIMPLEMENTED})


async def pull_directly(socket: Path, scheme: str, image: str) -> None:
    """Pull an image from the host in its name. Raises `PullError`, or `UnavailableError` if containerd cannot try."""
    request = TransferRequest()
    request.source.type_url = "containerd.types.transfer.OCIRegistry"
    request.source.value.reference = image
    request.source.value.resolver.default_scheme = scheme
    request.destination.type_url = "containerd.types.transfer.ImageStore"
    request.destination.value.name = image
    async with grpc.aio.insecure_channel(f"unix:{socket}", options=[("grpc.use_local_subchannel_pool", 1)]) as channel:
        transfer = channel.unary_unary("/containerd.services.transfer.v1.Transfer/Transfer")
        try:
            await transfer(request.SerializeToString(), metadata=(_NAMESPACE,))
        except grpc.aio.AioRpcError as error:
            if error.code() in _NOT_ASKED:
                raise UnavailableError(f"containerd's transfer service: {describe_error(error)}") from error
            raise PullError(describe_error(error), is_missing=error.code() is grpc.StatusCode.NOT_FOUND) from error
