"""Runs commands against a simulated cluster's report."""

import asyncio
import io

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount, Route

from mirror.admin.api.routes import PREFIX, as_json, create_local_api
from mirror.cli import make_parser
from mirror.prefetch.cluster_wide import RUNNING_MAX
from tests.support.running_images import Scene
from tests.support.serving import serving


@pytest.fixture
async def scene(capsys, monkeypatch):
    """A scene behind the local API. Its `fetch(image, node)` stands for a node's prefetch, and returns the problem."""
    scene = Scene()
    scene.rollouts, scene.answer = [], scene.coverage.answer
    monkeypatch.setattr("mirror.commands.restore.INTERVAL_S", 0)
    monkeypatch.setattr("mirror.commands.restore.GOSSIP_S_MAX", 0)
    monkeypatch.setattr("mirror.commands.prefetch.make_proof", lambda *_: None)

    async def start(request):
        assert sum(not each["ended"] for each in scene.rollouts) < RUNNING_MAX
        image, name = request.query_params["images"], request.query_params["nodes"]
        node = {"name": name, "state": "done", "reason": scene.fetch(image, name) or ""}
        scene.rollouts.append({"started_at": len(scene.rollouts), "ended": False, "nodes": [node]})
        return as_json(scene.rollouts[-1])

    async def progress(_):
        scene.rollouts = [each | {"ended": True} for each in scene.rollouts]
        return {"rollouts": scene.rollouts}

    async def running(query):
        return await scene.answer(query)

    async def run(*arguments, stdin=None):
        if stdin is not None:
            monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        options = make_parser().parse_args([*arguments, "--agent", scene.url])
        return await asyncio.to_thread(options.run, options), *capsys.readouterr()

    scene.run = run
    api = create_local_api({"running": running, "prefetch": progress}, events=None)
    async with serving(Starlette(routes=[Route("/-/prefetch", start, methods=["POST"]), Mount(PREFIX, api)])) as url:
        scene.url = url
        yield scene
