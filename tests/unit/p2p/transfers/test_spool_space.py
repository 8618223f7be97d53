"""How the spool shares its space: late nodes find the first byte, and a full disk wastes nothing."""

import asyncio
import os
import random
from contextlib import aclosing
from dataclasses import replace

import pytest

from mirror.core.content.source import read_all, read_chunks
from mirror.core.oci import Digest
from mirror.p2p.transfers.single_flight import InFlight
from mirror.p2p.transfers.spool import PUNCH_BYTES, WINDOW_BYTES_MIN
from tests.support.fakes import BLOB, DATA, FakeRegistry
from tests.support.transfers import spool_in
from tests.unit.p2p.transfers.place import place

GB = 10**9
LAYER = random.Random(6).randbytes(1_000_000) * 100


def layer(number: int):
    return BLOB.by_digest(Digest.of(b"%d" % number))


@pytest.fixture
def disk(monkeypatch):
    """Sets the free space beyond the 17 GB that a kubelet's disk of 100 GB has to keep, and the free inodes of 100."""

    def report(free: int, inodes: int = 100) -> None:
        found = (1, 1, 100 * GB, 17 * GB + free, 17 * GB + free, 100, inodes, inodes, 0, 0)
        monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result(found))

    monkeypatch.setattr("mirror.core.disk.has_kubelet", lambda: True)
    report(80 * GB)
    return report


async def take(content, size: int) -> None:
    taken = 0
    async with aclosing(read_chunks(content.body)) as chunks:
        async for chunk in chunks:
            taken += len(chunk)
            if taken >= size:
                return


async def test_a_late_node_finds_the_first_byte_of_three_layers_that_together_exceed_the_spool(tmp_path):
    half = len(LAYER) // 2
    registry = FakeRegistry(LAYER, open_until=half)
    async with place(tmp_path, 2 * len(LAYER)) as here:
        contents = [await here.open(registry, layer(number)) for number in range(3)]
        await asyncio.gather(*(take(content, half) for content in contents))
        for number in range(3):
            late = await InFlight(here.transfers).open(layer(number))
            assert late.positions == range(len(LAYER))
            await late.body.aclose()


@pytest.mark.slow
async def test_a_finished_layer_makes_room_for_the_next(tmp_path):
    registry = FakeRegistry(LAYER, len(LAYER))
    async with place(tmp_path, len(LAYER) + 2 * WINDOW_BYTES_MIN) as here:
        for number in range(2):
            assert await here.read(registry, layer(number)) == LAYER
        assert await read_all((await InFlight(here.transfers).open(layer(1))).body, len(LAYER)) == LAYER
        assert len(here.transfers) == 1


async def test_a_file_leaves_space_for_new_blobs_and_returns_what_it_borrowed(tmp_path, disk):
    spool = spool_in(tmp_path, 4 * GB)
    first, second = (spool.take(BLOB.digest, 3 * GB, verify=False) for _ in range(2))
    for file in (first, second):
        while await file.grow():
            pass
    assert first.room == 3 * GB
    assert GB / 2 < second.room < GB
    assert spool.room_for(WINDOW_BYTES_MIN) == WINDOW_BYTES_MIN
    before = spool.room_for(200_000_000)
    second.shrink(PUNCH_BYTES)
    assert before < spool.room_for(200_000_000) == 200_000_000
    for file in (first, second):
        await file.abort()
    assert spool.room_for(4 * GB // 3) == 4 * GB // 3


async def test_a_blob_that_can_never_be_kept_whole_borrows_nothing(tmp_path, disk):
    assert not await spool_in(tmp_path, 4 * GB).take(BLOB.digest, 80 * GB, verify=False).grow()


@pytest.mark.parametrize(("size", "fits"), [(2 * GB, True), (2 * GB + 1, False)])
async def test_a_file_for_pieces_may_take_half_of_the_free_space(tmp_path, size, fits):
    file = spool_in(tmp_path, 4 * GB).take(BLOB.digest, size, verify=False, whole=True)
    assert (file and file.room) == (size if fits else None)


async def test_the_spool_promises_no_more_than_the_disk_has(tmp_path, disk):
    disk(50_000_000)
    spool, taken = spool_in(tmp_path, 4 * GB), []
    for _ in range(3):
        await spool.prepare(20_000_000)
        taken.append(spool.take(BLOB.digest, 20_000_000, verify=False) is not None)
    assert taken == [True, True, False]


@pytest.mark.slow
@pytest.mark.parametrize("size", [1_000_000, len(DATA)], ids=["verified first", "large"])
@pytest.mark.parametrize("fault", ["full", "no inodes", "not a directory"])
@pytest.mark.parametrize("has_memory", [True, False])
async def test_without_a_usable_disk_no_byte_is_fetched_twice(
    tmp_path, disk, caplog, monkeypatch, *, size, fault, has_memory
):
    if not has_memory:
        monkeypatch.setattr("mirror.p2p.transfers.spool.MEMORY_BYTES_MAX", 0)
    directory = tmp_path / "spool"
    if fault == "full":
        disk(0)
    elif fault == "no inodes":
        disk(GB, inodes=6)
    else:
        directory.touch()
    registry, request = FakeRegistry(DATA[:size]), replace(BLOB, reference=Digest.of(DATA[:size]), size=size)
    async with place(directory) as here:
        assert await here.read(registry, request) == DATA[:size]
        assert len(here.transfers) == has_memory
    assert len(registry.opened) == 1
    assert registry.unshared != has_memory, "another node leads at once if this one cannot share"
    assert caplog.text.count("cannot write to the spool") == 1


async def test_a_wrong_small_blob_is_not_served_when_the_disk_is_full(tmp_path, disk):
    disk(0)
    right = DATA[:1_000_000]
    async with place(tmp_path) as here:
        request = BLOB.by_digest(Digest.of(right))
        content = await here.transfers.open(request, FakeRegistry(right[::-1]), FakeRegistry(right), verify=False)
        assert await read_all(content.body, len(right)) == right
