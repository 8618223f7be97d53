"""A server accepts all waiting connections together, although uvloop accepts one in each iteration of its loop."""

import asyncio
import socket
import ssl
from contextlib import ExitStack, asynccontextmanager

import aiohttp
import pytest
import trustme
from starlette.responses import PlainTextResponse

from mirror.core.budget import Budget
from mirror.core.http_server.backlog import ACCEPTED_MAX
from mirror.core.http_server.listener import HttpServer
from mirror.core.http_server.tls_transport import ONLY_PLAIN, Schemes
from tests.support.ports import free_port
from tests.support.serving import HOST

CLIENTS = ACCEPTED_MAX - 4


@asynccontextmanager
async def served(app, schemes=ONLY_PLAIN):
    server = HttpServer(app, HOST, free_port(), 1, schemes=schemes, budget=Budget(), observer=None)
    server.bind()
    serving = asyncio.create_task(server.serve())
    try:
        yield server
    finally:
        server.stop()
        await serving


async def test_waiting_clients_are_served_in_a_few_iterations_of_the_event_loop() -> None:
    iteration, served_at = 0, []

    async def app(scope, receive, send) -> None:
        served_at.append(iteration)
        await PlainTextResponse("ok")(scope, receive, send)

    async with served(app) as server:
        with ExitStack() as clients:
            for _ in range(CLIENTS):
                client = clients.enter_context(socket.create_connection((HOST, server.port)))
                client.sendall(b"GET / HTTP/1.1\r\nHost: agent\r\n\r\n")
            while len(served_at) < CLIENTS:
                await asyncio.sleep(0)
                iteration += 1
    assert served_at[-1] - served_at[0] < CLIENTS / 6


@pytest.mark.slow
async def test_waiting_tls_clients_are_served_beside_clients_whose_handshake_fails() -> None:
    authority, server_tls = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    client_tls = ssl.create_default_context()
    authority.issue_cert(HOST).configure_cert(server_tls)
    authority.configure_trust(client_tls)

    schemes = Schemes.only_tls(server_tls)
    async with served(PlainTextResponse("ok"), schemes) as server, aiohttp.ClientSession() as session:

        async def get() -> str:
            async with session.get(f"https://{HOST}:{server.port}/", ssl=client_tls) as response:
                return await response.text()

        for number in range(6):
            with socket.create_connection((HOST, server.port)) as client:
                client.sendall(b"GET / HTTP/1.1\r\n\r\n" * (number % 2))
        assert await asyncio.gather(*(get() for _ in range(10))) == ["ok"] * 10
