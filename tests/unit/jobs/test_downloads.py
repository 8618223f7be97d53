"""A job agent's downloads, with real transfers and a peer that the test holds back."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from mirror.content.source import read_all
from mirror.errors import UnavailableError
from mirror.jobs.downloads import DOWNLOADS_MAX, Downloads
from mirror.oci import ByteRange, Digest
from mirror.transfers.single_flight import Shared, Transfers
from mirror.transfers.spool import Spool
from tests.fakes import BLOB, DATA, FakePeer, FakeStore
from tests.waiting import until

BLOBS = [BLOB.by_digest(Digest.of(b"%d" % number)) for number in range(DOWNLOADS_MAX + 1)]


@asynccontextmanager
async def downloads_from(peer, directory, spool_bytes=10**9, *, is_remote=True):
    async with Transfers(Spool(directory, spool_bytes), FakeStore(), lambda *_: None) as transfers:
        yield Downloads(Shared(transfers, peer, peer), FakeStore(), transfers, lambda _: is_remote)


@pytest.mark.parametrize("ending", ["completes", "fails"])
async def test_a_download_keeps_its_turn_without_a_client_until_it_ends(tmp_path, ending):
    peer = FakePeer(open_until=1_000_000)
    async with downloads_from(peer, tmp_path) as downloads:
        *first, last = BLOBS
        for request in first * 2:  # a second client of the same blob needs no turn
            await (await downloads.open(request)).body.aclose()
        waiting = asyncio.create_task(downloads.open(last))
        await asyncio.sleep(0.05)
        assert len(peer.opened) == DOWNLOADS_MAX
        peer.fails_at, peer.open_until = 2_000_000 if ending == "fails" else None, len(DATA)
        await (await waiting).body.aclose()


async def test_a_refusal_ends_the_turn(tmp_path):
    peer = FakePeer(failures=[UnavailableError("down")] * DOWNLOADS_MAX)
    async with downloads_from(peer, tmp_path) as downloads:
        *refused, content = await asyncio.gather(*map(downloads.open, BLOBS), return_exceptions=True)
        assert all(isinstance(each, UnavailableError) for each in refused)
        assert await read_all(content.body, len(DATA)) == DATA


async def test_downloads_from_the_registry_need_no_turn(tmp_path):
    async with downloads_from(FakePeer(open_until=1_000_000), tmp_path, is_remote=False) as downloads:
        contents = await asyncio.gather(*map(downloads.open, BLOBS))
        assert [each.descriptor.digest for each in contents] == [each.digest for each in BLOBS]
        await asyncio.gather(*(each.body.aclose() for each in contents))


async def test_a_range_comes_from_a_whole_download_that_does_not_wait_for_its_client(tmp_path):
    peer = FakePeer()
    async with downloads_from(peer, tmp_path) as downloads:
        content = await downloads.open(BLOB.in_part(ByteRange.starting_at(5)))
        await until(lambda: peer.closed)
        assert peer.asked == ["GET all"]
        assert await read_all(content.body, len(DATA)) == DATA[5:]


async def test_a_blob_that_does_not_fit_is_not_relayed(tmp_path):
    peer = FakePeer()
    async with downloads_from(peer, tmp_path, len(DATA) - 1) as downloads:
        with pytest.raises(UnavailableError, match="no space"):
            await downloads.open(BLOB)
        assert peer.closed == len(peer.opened)
