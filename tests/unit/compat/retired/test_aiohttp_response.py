"""`open_response` reads a body from aiohttp in few large chunks, and up to its last byte."""

from __future__ import annotations

import asyncio
import random
import ssl

import aiohttp
import pytest
import trustme
from mirror.content.aiohttp_response import open_response

from mirror.compat.retired import streamed_body
from mirror.core.content.source import Request, read_chunks
from mirror.core.content.trace import RequestTrace
from mirror.core.oci import Digest, Kind, Repository

DATA = random.Random(4).randbytes(2_000_000)
PART = 10_000
REQUEST = Request(Repository("registry.test", "lib/app"), Kind.BLOB, Digest.of(DATA), trace=RequestTrace())


async def drip(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Respond in small parts, as over a slow link."""
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(DATA))
    for start in range(0, len(DATA), PART):
        await asyncio.sleep(0.002)  # not after the last part: the test may have ended by then
        writer.write(DATA[start : start + PART])
        await writer.drain()
    writer.close()


async def drip_in_chunks(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Respond in chunked encoding, without a length, and leave the connection open."""
    writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
    for part in (DATA[:PART], DATA[PART : 2 * PART], b""):
        writer.write(b"%x\r\n%s\r\n" % (len(part), part))
        await writer.drain()
        await asyncio.sleep(0.05)
    while await reader.read(1000):
        pass
    writer.close()


async def test_the_end_of_a_body_without_a_length_is_noticed_immediately(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(streamed_body, "gathering", lambda *_: pytest.fail("it waits for more"))
    server = await asyncio.start_server(drip_in_chunks, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server, aiohttp.ClientSession() as session:
        content = await open_response(REQUEST, await session.get(f"http://127.0.0.1:{port}/"), "upstream")
        assert b"".join([chunk async for chunk in read_chunks(content.body)]) == DATA[: 2 * PART]
        await content.body.aclose()
    await asyncio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "tls"])
async def test_a_slow_body_is_read_in_few_steps_and_to_its_end(encrypted: bool) -> None:
    authority = trustme.CA()
    server_side, client_side = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH), ssl.create_default_context()
    authority.issue_cert("127.0.0.1").configure_cert(server_side)
    authority.configure_trust(client_side)
    server = await asyncio.start_server(drip, "127.0.0.1", 0, ssl=server_side if encrypted else None)
    port = server.sockets[0].getsockname()[1]
    url = f"{'https' if encrypted else 'http'}://127.0.0.1:{port}/"
    connector = aiohttp.TCPConnector(force_close=True)
    async with server, aiohttp.ClientSession(connector=connector, auto_decompress=False) as session:
        response = await session.get(url, ssl=client_side)
        content = await open_response(REQUEST, response, "upstream")
        chunks = [chunk async for chunk in read_chunks(content.body)]
        await content.body.aclose()
    assert b"".join(chunks) == DATA
    assert len(chunks) < len(DATA) / PART / 4
