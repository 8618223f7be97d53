"""Runs olareg, a registry that supports what docker-registry lacks: referrers and sha512 digests.

It is built once from the Go module proxy and kept in the user's cache directory.
"""

import asyncio
import io
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

import aiohttp

from tests.lab.cache import cached, go_build
from tests.lab.process import Process

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping
    from pathlib import Path

    from mirror.core.oci import Digest

MODULE: Final = "github.com/olareg/olareg"
VERSION: Final = "v0.3.0"
START_TIMEOUT_S: Final = 20.0


def build() -> Path:
    """Return the path of the olareg program, and build it if it is not cached. Raises `FetchError`."""
    return cached(f"olareg-{VERSION}", lambda work: go_build(work, MODULE, VERSION, "olareg")) / "olareg"


@asynccontextmanager
async def running(program: Path, host: str, port: int, log: Path) -> AsyncIterator[str]:
    """Run an empty in-memory registry, and yield its URL."""
    process = Process("olareg", [program, "serve", "--addr", host, "--port", str(port), "--store-type", "mem"], log)
    url = f"http://{host}:{port}"
    await process.start()
    try:
        async with asyncio.timeout(START_TIMEOUT_S), aiohttp.ClientSession() as session:
            while not await _answers(session, url):
                assert process.running, f"olareg ended: {process.log()}"
                await asyncio.sleep(0.02)
        yield url
    finally:
        await process.stop()


async def push(repository_url: str, blobs: Mapping[Digest, bytes], manifests: Mapping[str, tuple[str, bytes]]) -> None:
    """Push the blobs, then the manifests in order. `manifests` maps a tag or digest to a media type and a body.

    `repository_url` is `http://HOST:PORT/v2/NAME`.
    """
    async with aiohttp.ClientSession(f"{repository_url}/", raise_for_status=True) as session:
        for digest, data in blobs.items():
            await session.post("blobs/uploads/", params={"digest": str(digest)}, data=io.BytesIO(data))
        for reference, (media_type, data) in manifests.items():
            await session.put(f"manifests/{reference}", data=data, headers={"Content-Type": media_type})


async def _answers(session: aiohttp.ClientSession, url: str) -> bool:
    try:
        async with session.get(f"{url}/v2/") as response:
            return response.ok
    except aiohttp.ClientConnectionError:
        return False
