"""Probes and local objects are served, however many requests wait for a hanging registry."""

import asyncio
import resource
from collections.abc import Generator
from contextlib import suppress

import aiohttp
import pytest
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from mirror.core.content.source import Content, MemoryBody, Request
from mirror.core.observability.journal import Journal
from mirror.core.observability.metrics import Metrics
from mirror.core.observability.pulls import PullTracker
from mirror.core.oci import OCTET_STREAM, Descriptor, Digest
from mirror.pull.oci_api.endpoints import create_registry
from tests.support.serving import HOST, serving

DATA = b"what this node has"
REQUESTS = 2100
"""More than a port has connections."""


class Node:
    """Has one object; the registry of all others hangs."""

    async def resolve(self, request: Request) -> Descriptor:
        if request.digest != Digest.of(DATA):
            await asyncio.sleep(3600)
        return Descriptor(OCTET_STREAM, request.digest, len(DATA))

    async def open(self, request: Request) -> Content:
        return Content(await self.resolve(request), range(len(DATA)), MemoryBody(DATA), "store")


@pytest.fixture
def descriptors() -> Generator[None]:
    """Enough for both ends of all connections."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (before[1], before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.slow
@pytest.mark.usefixtures("descriptors")
async def test_a_hanging_registry_blocks_neither_health_probes_nor_local_images() -> None:
    app = create_registry(Node(), Journal(pulls=PullTracker()).listener("client", Metrics("").listener("client")))
    app.routes.append(Route("/livez", lambda _: PlainTextResponse("ok")))
    writers = []
    async with serving(app) as url, aiohttp.ClientSession(url) as session:
        for number in range(REQUESTS):
            _, writer = await asyncio.open_connection(HOST, int(url.rpartition(":")[2]))
            writers.append(writer)
            path = f"/v2/x/y/blobs/sha256:{number:064x}?ns=hangs.test"
            writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        for _ in range(5):
            async with session.get("/livez") as response:
                assert response.status == 200
            async with session.get(f"/v2/x/y/blobs/{Digest.of(DATA)}?ns=hangs.test") as response:
                assert await response.read() == DATA
        for writer in writers:
            writer.close()
            with suppress(ConnectionError):
                await writer.wait_closed()
