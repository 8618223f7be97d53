"""The only reader of a blob keeps no copy, until another node asks for it."""

import asyncio
from contextlib import aclosing, asynccontextmanager

import pytest

from mirror.core.content.resuming import resuming
from mirror.core.content.source import read_all, read_chunks
from mirror.core.errors import RefusedError, UnavailableError
from mirror.p2p.transfers import relay
from tests.support.fakes import BLOB, CHUNK_BYTES, DATA, FakePeer
from tests.unit.p2p.transfers.place import place


@asynccontextmanager
async def reading(here, holder, size):
    """Within the block, the only reader has read part of the blob. Afterwards it must get all the right bytes."""
    content = resuming(holder, BLOB, await here.open(holder))
    async with aclosing(content.body), aclosing(read_chunks(content.body)) as chunks:
        first = [await anext(chunks) for _ in range(size // CHUNK_BYTES)]
        assert len(here.transfers) == 0
        yield content
        assert b"".join(first + [chunk async for chunk in chunks]) == DATA


@pytest.mark.parametrize("size", [0, CHUNK_BYTES, len(DATA) // 4])
async def test_a_second_node_gets_the_whole_blob_from_the_only_reader_which_restarts_its_download(tmp_path, size):
    holder = FakePeer(only_reader=True)
    async with place(tmp_path) as here:
        async with reading(here, holder, size) as first:
            for _ in range(2):
                second = await here.transfers.follow(BLOB)
                assert await read_all(second.body, len(DATA)) == DATA
        assert [request.slot_at for request in holder.opened] == ["", "holder"]
        assert first.stream.came <= size + CHUNK_BYTES


async def test_a_relay_that_breaks_during_its_restart_continues_from_the_new_transfer(tmp_path):
    holder, is_opening = FakePeer(only_reader=True), asyncio.Event()
    open_at_once = holder.open

    async def open_restart_late(request):
        if request.slot_at:
            is_opening.set()
            await asyncio.sleep(0.05)
        return await open_at_once(request)

    holder.open = open_restart_late
    async with place(tmp_path) as here:
        async with reading(here, holder, CHUNK_BYTES) as first:
            following = asyncio.create_task(here.transfers.follow(BLOB))
            await is_opening.wait()
            first.stream.leave()
        assert await read_all((await following).body, len(DATA)) == DATA
    assert [request.slot_at for request in holder.opened] == ["", "holder"]


async def test_a_reader_that_has_half_of_the_blob_does_not_restart(tmp_path):
    holder = FakePeer(only_reader=True)
    async with place(tmp_path) as here, reading(here, holder, len(DATA) // 2):
        assert await here.transfers.follow(BLOB) is None
    assert len(holder.opened) == 1


async def test_a_reader_that_began_long_ago_does_not_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(relay, "RESTART_S_MAX", -1)
    async with place(tmp_path) as here, reading(here, FakePeer(only_reader=True), CHUNK_BYTES):
        assert await here.transfers.follow(BLOB) is None


@pytest.mark.parametrize("failure", [UnavailableError("gone"), RefusedError(401, {}, b"")])
async def test_a_failed_restart_does_not_disturb_the_reader(tmp_path, failure):
    holder = FakePeer(only_reader=True)
    async with place(tmp_path) as here, reading(here, holder, CHUNK_BYTES):
        holder.failures.append(failure)
        assert await here.transfers.follow(BLOB) is None


async def test_with_a_full_spool_the_relay_continues_and_tries_to_restart_only_once(tmp_path):
    holder = FakePeer(only_reader=True)
    async with place(tmp_path, 0) as here, reading(here, holder, CHUNK_BYTES):
        assert [await here.transfers.follow(BLOB) for _ in range(2)] == [None, None]
    assert len(holder.opened) == holder.closed == 2


async def test_the_source_of_the_rest_is_recorded_as_an_origin(tmp_path):
    holder = FakePeer(only_reader=True)
    async with place(tmp_path) as here, reading(here, holder, CHUNK_BYTES) as first:
        holder.name = "another"
        await (await here.transfers.follow(BLOB)).body.aclose()
    assert first.givers == ["holder", "another"]


async def test_a_reader_that_paused_until_the_transfer_ended_may_ask_the_holder_again(tmp_path):
    async with place(tmp_path) as here:
        holder = FakePeer(only_reader=True)
        first = resuming(holder, BLOB, await here.open(holder))
        await (await here.transfers.follow(BLOB)).body.aclose()
        here.transfers.end_unread(BLOB.repository.registry, [BLOB.digest])
        assert await read_all(first.body, len(DATA)) == DATA
        assert [request.left_out for request in holder.opened] == [frozenset()] * 3
