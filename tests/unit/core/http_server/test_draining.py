"""A stopping agent serves the further ranges of running pulls, and sends all other pulls to the registry."""

import asyncio
from contextlib import asynccontextmanager

import aiohttp
import pytest
from starlette.responses import Response
from uvicorn.config import Config

from mirror.core.budget import Budget
from mirror.core.http_server import draining
from mirror.core.http_server.draining import RangedPulls
from mirror.core.http_server.listener import HttpServer, _Server
from mirror.core.http_server.tls_transport import ONLY_PLAIN
from tests.support.ports import free_port
from tests.support.serving import HOST
from tests.waiting import HANG_S, until


@asynccontextmanager
async def client_port(grace_s):
    server = HttpServer(
        Response(b"layer"), HOST, free_port(), grace_s, drains=True, observer=None, schemes=ONLY_PLAIN, budget=Budget()
    )
    server.bind()
    serving = asyncio.create_task(server.serve())

    async def get(path, part=""):
        async with aiohttp.request("GET", f"http://{HOST}:{server.port}{path}", headers={"Range": part}) as response:
            return response.status

    yield server, get
    await asyncio.wait_for(serving, HANG_S)


async def test_only_further_ranges_are_served(monkeypatch):
    monkeypatch.setattr(draining, "LAST_RANGES_S", 60)
    async with client_port(grace_s=60) as (server, get):
        assert await get("/v2/app/blobs/a", "bytes=0-") == 200
        server.stop()

        async def refuses_manifests():
            return await get("/v2/app/manifests/v1") == 503

        await until(refuses_manifests)
        assert await get("/v2/app/blobs/a", "bytes=2-") == 200
        assert await get("/v2/app/blobs/a", "bytes=0-") == 503
        assert await get("/v2/app/blobs/b", "bytes=2-") == 503
        assert await get("/livez") == 200
        monkeypatch.setattr(draining, "LAST_RANGES_S", 0.1)
        assert await get("/v2/app/blobs/a", "bytes=4-") == 200


@pytest.mark.slow
async def test_the_port_closes_after_the_grace_period_although_a_range_is_expected(monkeypatch):
    monkeypatch.setattr(draining, "LAST_RANGES_S", 60)
    async with client_port(grace_s=1) as (server, get):
        assert await get("/v2/app/blobs/a", "bytes=0-") == 200
        server.stop()


async def test_the_port_closes_when_the_last_range_was_served(monkeypatch):
    monkeypatch.setattr(draining, "NEXT_RANGE_S", 60)
    monkeypatch.setattr(draining, "LAST_RANGES_S", 0.1)
    async with client_port(grace_s=60) as (server, get):
        assert await get("/v2/app/blobs/a", "bytes=0-") == 200
        server.stop()


async def test_other_requests_do_not_keep_the_port_open(monkeypatch):
    monkeypatch.setattr(draining, "LAST_RANGES_S", 60)
    async with client_port(grace_s=60) as (server, get):
        assert await get("/v2/app/blobs/a") == await get("/v2/app/blobs/a", "bytes=0-1") == 200
        server.stop()


@pytest.mark.parametrize("iterations", range(3))
async def test_a_cancellation_at_the_end_of_draining_is_not_lost(iterations):
    server = _Server(Config(Response(), timeout_graceful_shutdown=60, log_config=None), RangedPulls(Response()))
    server.stop()
    running = asyncio.create_task(server.main_loop())
    for _ in range(iterations):
        await asyncio.sleep(0)
    was_running = running.cancel()
    await asyncio.wait([running])
    assert running.cancelled() == was_running
