"""The screenshot of the live page in the docs: `python -m tests.page.screenshot` takes it of six real agents."""

import asyncio
import os
import sys
import tempfile
from pathlib import Path

from starlette.middleware import Middleware

from mirror.commands.demo import scene
from mirror.commands.demo.client import pull
from mirror.commands.demo.image_builder import build_image
from mirror.commands.demo.scene import REPOSITORY, running_agents
from mirror.core.disk import DiskGuard
from mirror.core.observability.metrics import Metrics
from mirror.core.oci import Tag
from mirror.pull.oci_api.endpoints import create_registry
from mirror.stores.oci_layout import OciLayout
from tests.page.browser import visiting
from tests.page.slow_registry import Throttled
from tests.support.serving import serving
from tests.support.unwatched import Unwatched

FILE = Path(__file__).parent.parent.parent / "docs" / "images" / "page.png"
MB = 1024 * 1024


async def pull_image(agent, tag):
    await pull(agent.url, REPOSITORY, Tag(tag), Unwatched())


async def main(directory):
    scene.START_TIMEOUT_S = 300.0  # six interpreters on a busy machine
    alone, shared, held = "3.11", "3.12", "3.13"
    for tag, size in ((alone, 40), (shared, 70), (held, 30)):
        build_image(directory / "registry", f"{REPOSITORY}:{tag}", {"amd64": [[("data", os.urandom(size * MB))]]})
    slow = Middleware(Throttled, pause_s=0.2)
    layout = OciLayout(directory / "registry", sys.maxsize, guard=DiskGuard())
    registry = create_registry(layout, Metrics().listener("client"), [slow], itself=REPOSITORY.registry)
    names = [f"node-{number}" for number in range(1, 7)]
    async with (
        serving(registry) as url,
        running_agents(names, directory, url, ("zone-a", "zone-b")) as (shown, *others),
        visiting(shown.url, width=1280, height=800) as visit,
    ):
        await asyncio.gather(pull_image(shown, alone), pull_image(others[1], held))
        await asyncio.sleep(12)
        first = asyncio.create_task(pull_image(others[1], shared))
        await asyncio.sleep(1)
        await asyncio.gather(first, *(pull_image(agent, shared) for agent in (shown, others[0], others[3])))
        await asyncio.sleep(12)
        await pull_image(shown, held)
        await asyncio.sleep(6)
        await visit.page.screenshot(path=FILE)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(main(Path(scratch)))
