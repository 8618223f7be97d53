"""A blob that comes slowly from a peer, and is followed over HTTP: few steps, the right bytes, and a clean end."""

import asyncio
import socket
import threading
from contextlib import asynccontextmanager

import aiohttp
import pytest

from mirror.content.pieces import SocketPiece
from mirror.content.rounds import Rounds
from mirror.content.source import Content, read_all
from mirror.errors import UnavailableError
from mirror.observability.metrics import Metrics
from mirror.oci import OCTET_STREAM, Descriptor
from mirror.registry.endpoints import create_registry
from mirror.server import sendfile
from mirror.transfers.single_flight import InFlight
from tests.fakes import DATA, DIGEST
from tests.serving import HOST, serving
from tests.unit.transfers.test_transfer import place

DRIP_BYTES, DRIPS = 4000, 60
SLOW_BYTES = DRIP_BYTES * DRIPS


class Peer:
    """Gives a blob once, on a connection that the test writes to."""

    def __init__(self, connection):
        self._connections = [connection]

    async def open(self, _request):
        if not self._connections:
            raise UnavailableError("there is no other")
        self._connection = self._connections.pop()
        return Content(Descriptor(OCTET_STREAM, DIGEST, len(DATA)), range(len(DATA)), self, "peer")

    async def pieces(self):
        piece = SocketPiece(self._connection, len(DATA), 10.0)
        yield piece
        if piece.sent < piece.length:
            raise UnavailableError(piece.failure)

    async def aclose(self):
        self._connection.close()


@asynccontextmanager
async def dripping(directory):
    """Gives the peer's end when the slow bytes were sent, and the answer to a follower that has read them."""
    with socket.create_server((HOST, 0)) as listener:
        ours = socket.create_connection(listener.getsockname())
        ours.setblocking(False)
        _, theirs = await asyncio.open_connection(sock=listener.accept()[0])
    async with place(directory) as here, aiohttp.ClientSession() as session:
        theirs.write(DATA[:DRIP_BYTES])
        client = asyncio.create_task(read_all((await here.open(Peer(ours))).body, len(DATA)))
        async with (
            serving(create_registry(InFlight(here.transfers), Metrics().face("peer"))) as url,
            session.get(f"{url}/v2/lib/app/blobs/{DIGEST}?ns=registry.test") as answer,
        ):
            for start in range(DRIP_BYTES, SLOW_BYTES, DRIP_BYTES):
                theirs.write(DATA[start : start + DRIP_BYTES])
                await asyncio.sleep(0.015)
            async with asyncio.timeout(10):
                assert await answer.content.readexactly(SLOW_BYTES) == DATA[:SLOW_BYTES]
                yield theirs, answer
        theirs.close()
        await asyncio.gather(client, return_exceptions=True)


def count_calls(monkeypatch, owner, name):
    calls, real = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *given, **named: (calls.append(1), real(*given, **named))[1])
    return calls


async def test_what_comes_slowly_is_taken_in_rounds_and_followed_by_one_mover(tmp_path, monkeypatch):
    rounds, movers = count_calls(monkeypatch, Rounds, "run"), count_calls(monkeypatch, sendfile.FileMover, "__init__")
    async with dripping(tmp_path) as (theirs, answer):
        assert rounds
        assert len(movers) == 1
        slow = len(rounds)
        theirs.write(DATA[SLOW_BYTES:])
        assert await answer.read() == DATA[SLOW_BYTES:]
        assert len(rounds) - slow < 10, "a link that has become fast is not held to the ticks"


async def test_without_a_thread_for_rounds_it_comes_all_the_same(tmp_path, monkeypatch):
    start = threading.Thread.start

    def refuse_rounds(thread):
        if thread.name == "rounds":
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refuse_rounds)
    async with dripping(tmp_path) as (theirs, answer):
        theirs.write(DATA[SLOW_BYTES:])
        assert await answer.read() == DATA[SLOW_BYTES:]


async def test_a_follower_that_waits_hears_when_the_source_breaks_off(tmp_path):
    async with dripping(tmp_path) as (theirs, answer):
        theirs.close()
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.read()


async def test_a_pause_that_ends_a_mover_does_not_end_the_answer(tmp_path, monkeypatch):
    monkeypatch.setattr(sendfile, "DISK_S", 0.2)
    async with dripping(tmp_path) as (theirs, answer):
        await asyncio.sleep(0.6)
        theirs.write(DATA[SLOW_BYTES:])
        assert await answer.read() == DATA[SLOW_BYTES:]
