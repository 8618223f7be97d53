"""A job agent's downloads, with real transfers and a peer that the test holds back."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from mirror.ci.downloads import DOWNLOADS_MAX, Downloads
from mirror.ci.tokens import AuthenticatedRegistries
from mirror.core.content.source import read_all
from mirror.core.errors import OverQuotaError, UnavailableError
from mirror.core.oci import ByteRange, Digest
from mirror.p2p.transfers.single_flight import SharedSource
from mirror.upstream.accounts import Accounts
from tests.support.fakes import BLOB, DATA, FakePeer, FakeRegistry, FakeStore
from tests.support.transfers import spool_in, transfers_of
from tests.waiting import until

DOCKERS = replace(BLOB, user_agent="docker/28")
BLOBS = [DOCKERS.by_digest(Digest.of(b"%d" % number)) for number in range(DOWNLOADS_MAX + 1)]


@asynccontextmanager
async def downloads_from(peer, directory, spool_bytes=10**9, *, is_remote=True, registry=None, login=None):
    registry = registry or FakeRegistry()
    registry.accounts = Accounts()
    registries = AuthenticatedRegistries(registry, lambda _: asyncio.sleep(0, login))
    async with transfers_of(spool_in(directory, spool_bytes), FakeStore()) as transfers:
        pull = SharedSource(transfers, peer, peer)
        yield Downloads(pull, FakeStore(), transfers, lambda _: is_remote, peers=peer, registries=registries)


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


async def test_downloads_from_the_registry_do_not_wait_for_those_from_members(tmp_path):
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


async def test_a_blob_that_does_not_fit_passes_through_without_holding_a_members_slot(tmp_path, monkeypatch):
    monkeypatch.setattr("mirror.p2p.transfers.spool.MEMORY_BYTES_MAX", 0)
    peer, registry = FakePeer(), FakeRegistry(breaks_after=len(DATA) // 2)
    async with downloads_from(peer, tmp_path, len(DATA) - 1, registry=registry) as downloads:
        whole, rest = await asyncio.gather(downloads.open(BLOB), downloads.open(BLOB.in_part(ByteRange.starting_at(5))))
        await until(lambda: peer.closed == len(peer.opened) == 1)
        assert await read_all(whole.body, len(DATA)) == DATA
        assert await read_all(rest.body, len(DATA)) == DATA[5:]


async def test_during_an_outage_an_uncached_blob_passes_through_from_a_member_in_turns(tmp_path, monkeypatch):
    monkeypatch.setattr("mirror.p2p.transfers.spool.MEMORY_BYTES_MAX", 0)
    registry = FakeRegistry(failure=UnavailableError("down"))
    async with downloads_from(FakePeer(), tmp_path, len(DATA) - 1, registry=registry) as downloads:
        contents = [await downloads.open(BLOB) for _ in range(DOWNLOADS_MAX)]
        waiting = asyncio.create_task(downloads.open(BLOB))
        await asyncio.sleep(0.1)
        assert not waiting.done()
        await asyncio.gather(*(each.body.aclose() for each in contents))
        assert await read_all((await waiting).body, len(DATA)) == DATA


async def test_a_rate_limit_on_a_blob_is_waited_out_for_clients_that_cannot_fall_back(tmp_path, monkeypatch):
    monkeypatch.setattr("mirror.ci.downloads.RETRY_PAUSES_S", (0.01, 0.01))
    registry = FakeRegistry(failures=[OverQuotaError("429")] * 3)
    async with downloads_from(registry, tmp_path, is_remote=False, registry=registry) as downloads:
        with pytest.raises(OverQuotaError):
            await downloads.open(DOCKERS)
        for content in await asyncio.gather(*(downloads.open(BLOB) for _ in range(3))):
            assert await read_all(content.body, len(DATA)) == DATA
        assert registry.answered == 1


async def test_the_limit_that_a_node_met_does_not_stop_an_agent_with_a_login(tmp_path):
    herd = FakeRegistry(failure=OverQuotaError("429"))
    async with downloads_from(herd, tmp_path, is_remote=False, login="Basic paid") as downloads:
        assert (await downloads.resolve(DOCKERS)).size == len(DATA)
        assert await read_all((await downloads.open(DOCKERS)).body, len(DATA)) == DATA
