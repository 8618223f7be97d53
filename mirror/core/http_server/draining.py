"""Keeps the client port of a stopping agent open for pulls that use parallel ranges.

With `concurrent_layer_fetch_buffer`, containerd requests each part of a layer as `Range: bytes=N-` on a new connection,
and disconnects when it has that part. It falls back to the registry only if the first part fails. So closing the port
at once would fail the pulls that are past their first part.

The agent therefore *drains*: it keeps serving the later parts of layers that it has already served in ranges. All other
requests under `/v2/` get a 503, and their pulls fall back to the registry. Draining ends when no further range is
expected (`NEXT_RANGE_S`, `LAST_RANGES_S`), or when the listener's grace period is over.
"""

import asyncio
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from cachetools import FIFOCache
from starlette.datastructures import Headers
from starlette.responses import Response

from mirror.core.errors import Code, error_body
from mirror.core.oci import ByteRange

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

NEXT_RANGE_S: Final = 10.0
"""How long a stopping agent waits for the next range of a layer. The pause can be long, because containerd alternates
between layers.
"""
LAST_RANGES_S: Final = 1.0
"""The shorter wait that applies once a response has reached the layer's end. It is not zero, because that response's
last bytes may still be in a buffer.
"""
CHECK_S: Final = 0.1
LAYERS_MAX: Final = 1024
"""The maximum number of layers that are tracked."""


class RangedPulls:
    """ASGI middleware that knows which layers are being pulled in ranges."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._layers: FIFOCache[str, _Layer] = FIFOCache(LAYERS_MAX)  # by path
        self._is_draining = False

    async def drain(self) -> None:
        """Refuse new pulls from now on, and return when no further range is expected."""
        self._is_draining = True
        while any(layer.is_running for layer in self._layers.values()):  # noqa: ASYNC110 - layers also expire
            await asyncio.sleep(CHECK_S)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request on. While the agent stops, refuse those under `/v2/` that do not continue a ranged pull."""
        path = scope["path"]
        offset = _read_offset(scope)
        if self._is_draining and path.startswith("/v2/") and not (offset and path in self._layers):
            body = error_body(Code.UNAVAILABLE, "the agent is stopping")
            await Response(body, Code.UNAVAILABLE.status, media_type="application/json")(scope, receive, send)
        elif offset is None:
            await self._app(scope, receive, send)
        else:
            await self._serve_range(scope, receive, send, is_first=offset == 0)

    async def _serve_range(self, scope: Scope, receive: Receive, send: Send, *, is_first: bool) -> None:
        layer = self._layers[scope["path"]] = self._layers.get(scope["path"], _Layer())
        if is_first:
            layer.wait_s = NEXT_RANGE_S

        # Every range is open-ended (`bytes=N-`), so a response that is sent completely has reached the layer's end.
        async def observe(message: Message) -> None:
            await send(message)
            if message["type"] == "http.response.body" and not message.get("more_body"):
                layer.wait_s = LAST_RANGES_S

        layer.responses += 1
        try:
            await self._app(scope, receive, observe)
        finally:
            layer.responses -= 1
            layer.answered_at = time.monotonic()


@dataclass(slots=True)
class _Layer:
    """A layer that is pulled in ranges.

    `responses` counts its responses in progress, and `answered_at` is when the last one ended. Another range is
    expected for `wait_s` after that.
    """

    responses: int = 0
    answered_at: float = 0.0
    wait_s: float = NEXT_RANGE_S

    @property
    def is_running(self) -> bool:
        return self.responses > 0 or time.monotonic() < self.answered_at + self.wait_s


def _read_offset(scope: Scope) -> int | None:
    """N, if the request is for `bytes=N-` of a blob."""
    part = ByteRange.parse(Headers(scope=scope).get("range")) if "/blobs/" in scope["path"] else None
    return part.first if part and part.last is None and part.suffix is None else None
