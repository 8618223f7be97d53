"""The screenshot of the live page in the docs: `python -m tests.page.screenshot` takes it of six real agents."""

import asyncio
import sys
import tempfile
from pathlib import Path

from starlette.middleware import Middleware

from mirror.demo import scene
from mirror.demo.scene import REPOSITORY, running_agents
from mirror.observability.metrics import Metrics
from mirror.registry.endpoints import create_registry
from mirror.stores.oci_layout import OciLayout
from tests.page.browser import visiting
from tests.page.slow_registry import Throttled, make_layer
from tests.page.test_page import read_layer
from tests.serving import serving

FILE = Path(__file__).parent.parent.parent / "docs" / "images" / "page.png"
MB = 1024 * 1024


async def main(directory):
    scene.START_TIMEOUT_S = 300.0  # six interpreters on a busy machine
    alone, shared, held = [make_layer(directory / "registry", size * MB) for size in (40, 70, 30)]
    slow = Middleware(Throttled, pause_s=0.2)
    layout = OciLayout(directory / "registry", sys.maxsize)
    registry = create_registry(layout, Metrics().face("client"), [slow], itself=REPOSITORY.registry)
    names = [f"node-{number}" for number in range(1, 7)]
    async with (
        serving(registry) as url,
        running_agents(names, directory, url, ("zone-a", "zone-b")) as (shown, *others),
        visiting(shown.url, width=1280, height=760) as visit,
    ):
        await asyncio.gather(read_layer(shown, alone), read_layer(others[1], held))
        await asyncio.sleep(12)
        first = asyncio.create_task(read_layer(others[1], shared))
        await asyncio.sleep(1)
        await asyncio.gather(first, *(read_layer(agent, shared) for agent in (shown, others[0], others[3])))
        await asyncio.sleep(12)
        await read_layer(shown, held, pause_s=0.0005)
        await asyncio.sleep(6)
        await visit.page.screenshot(path=FILE)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(main(Path(scratch)))
