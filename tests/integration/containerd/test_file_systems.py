"""XFS allocates ahead of a growing file. XFS and btrfs show the space of a deleted file late."""

import asyncio
import os
import threading
import time

import pytest

from mirror.core.disk import Disk, DiskGuard, NoSpaceError
from mirror.core.file_systems import finish_deletions
from mirror.core.oci import Digest
from mirror.p2p.transfers.spool import Spool, SpoolFile
from mirror.push.blobs import UPLOADED_S_MIN, Blobs
from mirror.push.files import Files
from mirror.push.upload import Upload
from mirror.stores.oci_layout import OciLayout
from mirror.stores.spare_copies import Need
from tests.integration.containerd.spare_copies import node_with_copies, pins_of, whole
from tests.lab.disk import fill_disk, mount_disk
from tests.lab.process import run
from tests.unit.stores.layout_objects import asked, blobs_on_disk, keep
from tests.waiting import HANG_S, until

MIB = 2**20
BLOB = Digest.of(b"never committed")


async def empty_disk(lab, file_system):
    [node] = await lab.add_machines(1)
    await mount_disk(disk := node.directory / "disk", 2048 * MIB, file_system)
    return disk


async def chunks(*data):
    for each in data:
        yield each


async def nearly_all_free_bytes(disk):
    await run("sync", "--file-system", disk)
    return Disk.of(disk).free.bytes - MIB


@pytest.mark.parametrize("writer", ["store", "spool", "push"])
async def test_the_agents_files_take_only_their_size_while_they_grow_on_xfs(lab, writer):
    disk, guard = await empty_disk(lab, "xfs"), DiskGuard(0)
    free, files = Disk.of(disk).free.bytes, Files(disk / "push", threads=None)
    await files.open()
    file = {
        "store": await OciLayout(disk / "layout", 10**9, guard=guard).ingest(asked(BLOB), 40 * MIB),
        "spool": SpoolFile(Spool(disk, 10**9, guard), 34 * MIB, None, 40 * MIB),
        "push": Upload(files, Blobs(files, 10**9, time.monotonic, lambda *_: None, guard), "sha256"),
    }[writer]
    for number in range(40):
        if writer == "spool" and number == 34:
            assert await file.grow()
        await (file.append(chunks(bytes(MIB))) if writer == "push" else file.write([bytes(MIB)]))
    used = free - Disk.of(disk).free.bytes
    await file.abort()
    files.close()
    assert 40 <= used / MIB < 41


@pytest.mark.parametrize("file_system", ["ext4", "xfs", "btrfs"])
async def test_a_full_store_keeps_the_layer_for_which_it_has_deleted_another(lab, file_system):
    disk, blobs = await empty_disk(lab, file_system), [os.urandom(4 * MIB) for _ in range(3)]
    for blob in blobs[:2]:
        assert await keep(OciLayout(disk / "layout", 10**9, guard=DiskGuard()), blob)
    store = OciLayout(disk / "layout", 10**9, guard=DiskGuard(await nearly_all_free_bytes(disk)))
    assert await keep(store, blobs[2])
    assert len(blobs_on_disk(disk / "layout")) == 2


async def test_a_push_gets_the_space_of_the_abandoned_upload_that_it_has_deleted_on_btrfs(lab):
    disk, blob, now = await empty_disk(lab, "btrfs"), os.urandom(8 * MIB), 0.0
    await (files := Files(disk, threads=None)).open()
    blobs = Blobs(files, 10**9, lambda: now, lambda *_: None, DiskGuard(await nearly_all_free_bytes(disk) - len(blob)))
    await (upload := Upload(files, blobs, "sha256")).append(chunks(blob))
    await upload.commit(Digest.of(blob))
    await run("sync", "--file-system", disk)
    now += 2 * UPLOADED_S_MIN
    await blobs.require(4 * MIB)
    files.close()
    assert not blobs.sizes


@pytest.mark.parametrize("write_bytes", [32 * 1024, MIB, 3 * MIB])
async def test_xfs_allocates_no_more_ahead_of_a_file_than_the_agent_expects(lab, write_bytes):
    directory = await empty_disk(lab, "xfs")
    with (directory / "ingest").open("wb", buffering=0) as file:
        while file.tell() < 40 * MIB:
            file.write(bytes(write_bytes))
            ahead = os.fstat(file.fileno()).st_blocks * 512 - file.tell()
            assert ahead <= Disk.of(directory).preallocated(file.tell()) + MIB


async def test_a_copy_on_xfs_needs_space_for_what_its_largest_layer_may_allocate(lab):
    node, _ = await node_with_copies(lab, file_system="xfs")
    fill_disk(node.root, 80)
    percent = Disk.of(node.root).total.bytes // 100
    async with pins_of(node) as pins:
        assert not pins.space.copy_refusal({Digest.of(bytes(number)): percent for number in range(5)}, Need.LISTED)
        with pytest.raises(NoSpaceError, match="nearly full"):
            await pins.pin_copy(BLOB, {BLOB: 5 * percent}, Need.LISTED, 5 * percent)


async def test_while_btrfs_frees_space_no_pull_waits_and_no_further_copy_is_released(lab, monkeypatch):
    node, images = await node_with_copies(lab, Need.LISTED, Need.EARLIER, file_system="btrfs")
    began, may_end = threading.Event(), threading.Event()

    def finish_slowly(directory):
        began.set()
        may_end.wait(HANG_S)
        finish_deletions(directory)

    monkeypatch.setattr("mirror.stores.containerd.pins.finish_deletions", finish_slowly)
    await run("sync", "--file-system", node.root)
    async with pins_of(node) as pins:
        for percent in (80, 89):
            fill_disk(node.root, percent)
            await run("sync", "--file-system", node.root)
        await until(began.is_set)
        freed = asyncio.create_task(pins.pin(()))
        await pins.expect(BLOB).confirmed.wait()
        assert not freed.done()
        may_end.set()
        await freed
        assert whole(node, images) == [True, False]
