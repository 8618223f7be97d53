"""A throttled registry and a large layer, so that a download by many nodes lasts long enough to be observed."""

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

from mirror.core.oci import Digest

if TYPE_CHECKING:
    from pathlib import Path

    from starlette.types import ASGIApp, Message, Receive, Scope, Send

LARGE_BYTES = 16 * 1024
"""Smaller chunks are sent without a pause."""


@dataclass(frozen=True)
class Throttled:
    """Middleware that pauses after each chunk of up to 1 MB.

    It does not offer ranges, because an agent would get around the limit with more connections.
    """

    app: ASGIApp
    pause_s: float

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_slowly(message: Message) -> None:
            if "headers" in message:
                message["headers"] = [each for each in message["headers"] if each[0].lower() != b"accept-ranges"]
            await send(message)
            if len(message.get("body", b"")) > LARGE_BYTES:
                await asyncio.sleep(self.pause_s)

        await self.app({**scope, "extensions": {}}, receive, send_slowly)


def make_layer(directory: Path, size: int) -> str:
    """A layout with one large blob; its digest."""
    data = bytes(size)
    digest = Digest.of(data)
    (directory / "blobs" / "sha256").mkdir(parents=True, exist_ok=True)
    (directory / "blobs" / "sha256" / digest.hex).write_bytes(data)
    return str(digest)
