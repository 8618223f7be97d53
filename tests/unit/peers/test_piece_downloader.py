"""How a node treats uploaders that are slow, break off, or serve no pieces."""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from mirror.cluster.members import Holder, Target
from mirror.content.gaps import Gaps
from mirror.content.pieces import GapsPiece
from mirror.content.source import Request, read_all
from mirror.errors import UnavailableError
from mirror.observability.metrics import Metrics
from mirror.oci import Digest, Kind, Repository
from mirror.peers.piece_downloader import PieceDownloader
from mirror.peers.piece_question import PATH, PIECE_HEADER
from mirror.peers.quarantine import Quarantine, TrustedIndex
from mirror.peers.ranking import PeerRanking, Search
from mirror.peers.source import Peers
from mirror.swarm.downloading import UNKNOWN_S, Contacts, Pace
from mirror.transfers.spool import Spool
from tests.herds import Listed
from tests.serving import answering, scripted

SIZE = 1_000_000
BLOB = Request(Repository("registry.test", "lib/app"), Kind.BLOB, Digest.of(bytes(SIZE)), size=SIZE)
HEAD = [f"Content-Range: bytes 0-{SIZE - 1}/{SIZE}", f"Content-Length: {SIZE}", f"{PIECE_HEADER}: 0"]


@asynccontextmanager
async def taking(directory, script, pace):
    """A layer that comes in pieces from a scripted leader."""
    rng = random.Random(1)
    file = Spool(directory, 2 * SIZE).take(BLOB.digest, SIZE, verify=False)
    gaps = Gaps(file, SIZE)
    gaps.wanted = True
    async with scripted(script) as server:
        leader = Holder(Target("leader", "1.1"), server.url, "zone", pieces=True)
        index = TrustedIndex(Listed([leader]), Quarantine(time.monotonic, lambda: None, Metrics().quarantine()))
        async with (
            Peers(index, None, PeerRanking("zone", rng, time.monotonic), "me") as peers,
            aclosing(PieceDownloader(peers, index, Contacts("me", rng), pace, zone="zone", rng=rng)) as taker,
        ):
            yield await taker.open_from([leader], replace(BLOB, gaps=gaps), Search()), gaps
    await file.abort()


async def test_a_piece_that_breaks_off_does_not_make_others_seem_late(tmp_path: Path) -> None:
    pace = Pace()
    async with taking(tmp_path, answering("206 Part", HEAD, bytes(1000)), pace) as (content, gaps):
        pieces = content.body.pieces()
        piece = await anext(pieces)
        assert isinstance(piece, GapsPiece)
        while not piece.failure:
            await gaps.changed()
        with pytest.raises(UnavailableError):
            await anext(pieces)
    assert pace.seconds(SIZE) is None


@pytest.mark.parametrize("after_a_fast_one", [False, True])
async def test_the_first_piece_of_a_roll_out_is_not_given_up_for_being_slow(tmp_path, after_a_fast_one):
    async def slowly(heard, writer):
        await answering("206 Part", HEAD, bytes(1000))(heard, writer)
        await asyncio.sleep(2 * UNKNOWN_S)
        writer.write(bytes(SIZE - 1000))
        await writer.drain()

    pace = Pace()
    if after_a_fast_one:
        pace.note(SIZE, 0.001)
    async with taking(tmp_path, slowly, pace) as (_, gaps):
        while gaps.pieces.coming:
            await gaps.changed()
        assert gaps.pieces.whole


@pytest.mark.parametrize("status", ["410 Gone", "400 Bad Request", "500 Internal Server Error"])
async def test_a_leader_that_will_not_serve_pieces_is_asked_for_a_stream(tmp_path, status):
    async def streams_only(heard, writer):
        is_piece = PATH in heard.path
        body = b"" if is_piece else bytes(SIZE)
        headers = [f"Content-Length: {len(body)}", "Connection: close"]
        await answering(status if is_piece else "200 OK", headers, body)(heard, writer)

    async with taking(tmp_path, streams_only, Pace()) as (content, _):
        assert await read_all(content.body, SIZE) == bytes(SIZE)
