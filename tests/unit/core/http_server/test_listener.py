"""A server does no work while it is idle, sends the current date, and stops promptly."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from email.utils import formatdate

import aiohttp
import pytest
import uvicorn
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from mirror.core.budget import Budget
from mirror.core.http_server import listener as http_server
from mirror.core.http_server.listener import HttpServer
from mirror.core.http_server.tls_transport import ONLY_PLAIN
from tests.support.ports import free_port
from tests.support.serving import HOST
from tests.waiting import HANG_S, until


async def page(_: object) -> PlainTextResponse:
    return PlainTextResponse("ok")


@asynccontextmanager
async def served() -> AsyncGenerator[str]:
    server = HttpServer(
        Starlette(routes=[Route("/", page)]), HOST, free_port(), 1, observer=None, schemes=ONLY_PLAIN, budget=Budget()
    )
    server.bind()
    serving = asyncio.create_task(server.serve())
    try:
        yield f"http://{HOST}:{server.port}/"
    finally:
        server.stop()
        await asyncio.wait_for(serving, HANG_S)


async def test_each_response_has_the_current_date(monkeypatch: pytest.MonkeyPatch) -> None:
    async with served() as url, aiohttp.ClientSession() as session:
        for now in (1_000_000_000, 1_000_000_000.9, 1_000_000_001):
            monkeypatch.setattr(http_server.time, "time", lambda now=now: now)
            async with session.get(url) as response:
                assert response.headers.getall("Date") == [formatdate(int(now), usegmt=True)]


@pytest.mark.slow
async def test_an_idle_server_does_not_wake_up(monkeypatch: pytest.MonkeyPatch) -> None:
    ticks = 0

    async def tick(*_: object) -> bool:
        nonlocal ticks
        ticks += 1
        return False

    monkeypatch.setattr(uvicorn.Server, "on_tick", tick)
    async with served():
        await asyncio.sleep(0.5)
    assert not ticks


async def test_a_server_that_is_stopped_before_it_begins_ends_at_once() -> None:
    server = HttpServer(Starlette(), HOST, free_port(), 1, observer=None, schemes=ONLY_PLAIN, budget=Budget())
    server.bind()
    server.stop()
    serving = asyncio.create_task(server.serve())
    await until(serving.done, 30)
    serving.result()
