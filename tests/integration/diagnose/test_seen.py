"""Two real agents log their parts of one pull under the same request ID."""

import asyncio
from pathlib import Path

import aiohttp

from mirror.commands.demo.client import pull
from mirror.commands.demo.scene import REPOSITORY, TAG, DemoRegistry, build_demo_image, running_agents
from mirror.core.observability.text import size_text
from mirror.p2p.peers.headers import ID_HEADER
from tests.integration.agents import all_see
from tests.support.unwatched import Unwatched

TIMEOUT_S = 20.0


async def line_with(log: Path, *words: str) -> str:
    """Wait for a line that has all of these words in a log, and return it."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            for line in log.read_text().splitlines():
                if all(word in line for word in words):
                    return line
            await asyncio.sleep(0.1)


async def test_the_downloader_and_the_uploader_log_the_same_request_id(tmp_path: Path) -> None:
    await asyncio.to_thread(build_demo_image, tmp_path / "registry")
    async with (
        DemoRegistry(tmp_path / "registry") as registry,
        running_agents(["node-a", "node-b"], tmp_path, registry.url) as (one, two),
    ):
        objects = await pull(one.url, REPOSITORY, TAG, Unwatched())
        await all_see([two], [each.digest for each in objects], one.name)
        layer = max(objects, key=lambda each: each.size)
        path = f"/v2/{REPOSITORY.name}/blobs/{layer.digest}?ns={REPOSITORY.registry}"
        async with aiohttp.ClientSession(two.url, headers={ID_HEADER: "pull-7"}) as session:
            async with session.get(path) as response:
                assert len(await response.read()) == layer.size
        downloaded = await line_with(tmp_path / "node-b.log", "[pull-7]")
        uploaded = await line_with(tmp_path / "node-a.log", "[pull-7]")
    assert f"{size_text(layer.size)} from node-a" in downloaded
    assert f"{size_text(layer.size)} sent to node-b in" in uploaded
