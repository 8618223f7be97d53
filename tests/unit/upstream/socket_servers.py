"""Servers on real sockets that send raw bytes, and the HTTP client that talks to them."""

import asyncio
import ssl
from contextlib import asynccontextmanager, suppress

import pytest
import trustme
import uvloop

from mirror.upstream.address_guard import AddressGuard
from mirror.upstream.client import Client
from mirror.upstream.destination_policy import DestinationPolicy
from mirror.upstream.proxies import Proxies
from tests.support.serving import HOST

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
on_both_loops = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


@asynccontextmanager
async def client_of(*urls, proxy="", has_policy=False):
    client = Client(
        AddressGuard(lambda: [*urls, proxy or urls[0]]),
        DestinationPolicy(lambda: has_policy),
        Proxies(proxy, proxy),
        connect_s=5,
        silence_s=5,
        dial_s=lambda _url: 0.0,
    )
    try:
        yield client
    finally:
        await client.aclose()


@asynccontextmanager
async def listening(talk, tls=None, host=HOST):
    """Yields the port."""
    tasks = []

    async def converse(reader, writer):
        tasks.append(asyncio.current_task())
        try:
            with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
                await talk(reader, writer)
        finally:
            writer.transport.abort()

    server = await asyncio.start_server(converse, host, 0, ssl=tls)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks)


@asynccontextmanager
async def keeping(answer=lambda _: OK, tls=None, host=HOST):
    """A server that keeps its connections until `answer` returns None. Yields its URL and each connection's heads."""
    heard = []

    async def talk(reader, writer):
        heard.append(heads := [])
        while True:
            heads.append(await reader.readuntil(b"\r\n\r\n"))
            if (data := answer(heads)) is None:
                return
            writer.write(data)
            await writer.drain()

    async with listening(talk, tls, host) as port:
        yield f"{'https' if tls else 'http'}://{host}:{port}", heard


async def get(client, url, method="GET", headers=(), **options):
    response = await client.request(method, url, headers, **options)
    try:
        return await response.read_whole(100_000_000)
    finally:
        response.close()


def contexts(*names):
    """The TLS contexts of a server with these names, and of a client that trusts it."""
    authority = trustme.CA()
    server, client = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH), ssl.create_default_context()
    authority.issue_cert(*names).configure_cert(server)
    authority.configure_trust(client)
    return server, client
