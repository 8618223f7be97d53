"""An agent survives a period in which no thread accepts its work, and catches up afterwards."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest
import uvloop

from mirror.core.oci import OCI_MANIFEST
from tests.faults.scene import NAME, REPOSITORY, SOON_S, ask, scene


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # the scene cancels its agents, which leaves their listeners
def test_background_tasks_wait_for_threads(tmp_path) -> None:
    async def run():
        async with scene(tmp_path) as here:
            keeper, registry = here.keeper, here.registry
            blob, image = here.put(1_000_000), registry.put_image(here.put(100))
            await here.pull(keeper, image)
            record = {
                "mediaType": OCI_MANIFEST,
                "digest": image.removeprefix("manifests/"),
                "size": len(registry.objects[image]),
                "annotations": {"io.containerd.image.name": f"{NAME}/{REPOSITORY}:v1"},
            }
            with patch.object(ThreadPoolExecutor, "submit", side_effect=MemoryError):
                (keeper.directory / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [record]}))
                await asyncio.sleep(0.5)  # the new tag is recorded before a blob makes the layout wait for threads
                for agent in (keeper, here.runtime):
                    agent.store(blob, registry.objects[blob])
                await asyncio.wait([keeper.running, here.runtime.running], timeout=1.5, return_when="FIRST_COMPLETED")
            data = registry.objects.pop(blob)
            (here.runtime.files / blob.rpartition(":")[2]).unlink()
            async with asyncio.timeout(SOON_S):
                while (await ask(keeper.port, blob)).body != data:
                    assert not keeper.running.done()
                    await asyncio.sleep(0.1)
            assert not here.runtime.running.done()

    with patch("mirror.app.lifecycle.Watchdog"), patch("mirror.config.reload.POLL_S", 0.1):
        uvloop.run(run())
