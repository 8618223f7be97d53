"""With a low limit on open files, 300 simultaneous pulls all succeed, if necessary by falling back to the registry."""

import asyncio
import resource
import sys
from pathlib import Path

import pytest

from tests.faults.scene import HOST, Agent, Registry, Scene
from tests.support.ports import free_port

DESCRIPTORS = 256
PULLS = 300
SIZES = (300_000, 8_400_000)


@pytest.mark.timeout(400)
async def test_pulls_succeed_when_the_agent_runs_out_of_descriptors(tmp_path: Path) -> None:
    registry = Registry()
    server = await asyncio.start_server(registry.serve, HOST, 0, limit=1 << 20, backlog=PULLS)
    agent = Agent("agent", free_port(), free_port(), free_port(), tmp_path)
    options = {
        "client-port": agent.port,
        "peer-port": free_port(),
        "publish-port": free_port(),
        "router-port": agent.router,
        "metrics-port": agent.metrics,
        "layout-dir": tmp_path / "layout",
        "layout-bytes-max": 0,
        "spool-dir": tmp_path,
        "registries-dir": tmp_path,
        "registries": f"registry.test=http://{HOST}:{server.sockets[0].getsockname()[1]}",
    }
    with (tmp_path / "log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            *("-m", "mirror", "serve"),
            *(str(word) for name, value in options.items() for word in (f"--{name}", value)),
            stderr=log,
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS)),
        )
    try:
        async with asyncio.timeout(60):
            while not await agent.knows(0):
                await asyncio.sleep(0.1)
        scene = Scene(registry, agent, agent)
        blobs = [scene.put(SIZES[number % 10 == 0]) for number in range(PULLS // 3)]
        await asyncio.gather(*(scene.pull(agent, blob) for blob in blobs * 3))
        print(f"{scene.detours} of {PULLS} had to go to the registry")
        assert scene.detours < PULLS, "the agent must still serve some of the pulls"
        await scene.pull(agent, scene.put(SIZES[0]), alone=True)
    finally:
        process.terminate()
        await process.wait()
        server.close()
    assert "Traceback" not in (tmp_path / "log").read_text()
