"""Connections that a program opens itself, as earlier releases allowed, work with today's peer client."""

import asyncio
from contextlib import aclosing, asynccontextmanager
from types import SimpleNamespace

import pytest
from mirror.peers.connection import connect, read_place

from mirror.core.content.source import read_all
from mirror.core.errors import UnavailableError
from mirror.p2p.peers.client import PeerClient, PeerResponse
from tests.support.serving import HOST
from tests.unit.upstream.socket_servers import contexts, listening, on_both_loops

BODY = bytes(range(256)) * 1000
HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(BODY)
pytestmark = [on_both_loops, pytest.mark.parametrize("scheme", ["http", "https"])]


@asynccontextmanager
async def connected(scheme, body=BODY):
    """A client, a released connection and the peer's URL. `accepted` has the peer's side of each connection."""
    server_side, client_side = contexts("peer") if scheme == "https" else (None, None)
    accepted = []

    async def talk(reader, writer):
        accepted.append(writer)
        while await reader.readuntil(b"\r\n\r\n"):
            writer.write(HEAD + body)

    tls = SimpleNamespace(client_context=lambda: client_side)
    async with listening(talk, server_side) as port, aclosing(PeerClient(tls)) as client:
        url = f"{scheme}://{HOST}:{port}"
        connection = await connect(read_place(url), client_side, 10)
        yield SimpleNamespace(client=client, connection=connection, url=url, accepted=accepted)


async def ask_directly(peer, *, keep_alive=True):
    await peer.connection.send(b"GET / HTTP/1.1\r\n\r\n")
    data = b""
    while len(data) < len(HEAD):
        data += await peer.connection.receive()
    head = SimpleNamespace(status=200, headers={"Content-Length": str(len(BODY))}, keep_alive=keep_alive)
    return PeerResponse(peer.client, peer.connection, head, len(BODY), data.removeprefix(HEAD))


async def ask_client(peer):
    return await read_all(await peer.client.ask(peer.url, "GET", "/", {}), len(BODY))


def test_the_client_uses_a_connection_that_it_was_given(run, scheme):
    async def main():
        async with connected(scheme) as peer:
            peer.client.keep(peer.connection)
            assert [await ask_client(peer) for _ in range(2)] == [BODY, BODY]
            assert len(peer.accepted) == 1
        assert peer.connection.used
        assert not peer.connection.is_quiet(), "the client closed it"

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("keep_alive", [True, False])
def test_a_response_reads_its_body_and_then_keeps_or_closes_the_connection(run, scheme, keep_alive):
    async def main():
        async with connected(scheme) as peer:
            response = await ask_directly(peer, keep_alive=keep_alive)
            assert (response.status, response.length, response.over) == (200, len(BODY), False)
            assert await read_all(response, len(BODY)) == BODY
            assert (response.came, response.over) == (len(BODY), True)
            assert await ask_client(peer) == BODY
            assert len(peer.accepted) == (1 if keep_alive else 2)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("ender", ["program", "peer"])
def test_a_body_that_ends_early_is_unavailable(run, scheme, ender):
    async def main():
        async with connected(scheme, BODY[:-100_000]) as peer:
            response = await ask_directly(peer)
            if ender == "program":
                response.cut()
            else:
                peer.accepted[0].transport.abort()
            with pytest.raises(UnavailableError, match="broke off"):
                await read_all(response, len(BODY))
            await asyncio.sleep(0)
            assert response.came <= len(BODY)
            assert not peer.client._pool

    run(main())
