"""Which copies a node keeps on its disk, for how long, and which of them it finds again after a restart."""

import asyncio
import os
from dataclasses import replace
from unittest.mock import patch

import pytest

from mirror.core.content.source import Request
from mirror.core.disk import DiskGuard, Space
from mirror.core.errors import NotFoundError
from mirror.core.oci import Digest, Kind, Repository, Tag
from mirror.push.blobs import UPLOADED_S
from mirror.push.catalog import REPLACED_S, Name, Record, ReportKind
from mirror.push.directory import Directory
from mirror.push.files import Files, NoSpaceError

APP = Repository("skvaller.internal", "app")
NAME = Name(APP, Tag("dev"))
BLOBS = {Digest.of(each): each for each in (b"old", b"new")}
OLD = Record(NAME, Digest.of(b"old"), version=10)
NEW = Record(NAME, Digest.of(b"new"), version=20)
TOMBSTONE = Record(NAME, None, version=30)
BY_DIGEST = replace(OLD, name=Name(APP, OLD.digest))


class Node:
    """A directory with a clock that the test moves."""

    def __init__(self, path):
        self.path = path
        self.now = 0
        self._create()

    def _create(self):
        files = Files(self.path, threads=None)
        self.directory = Directory(files, 1000, lambda: self.now, lambda *_: None, guard=DiskGuard())
        self.changed = set()
        self.directory.watch(self.changed.add)

    async def restart(self):
        await self.stop()
        self._create()
        return await self.directory.load()

    async def stop(self):
        await self.directory.blobs.settled()
        self.directory.close()

    async def upload(self, record):
        async def chunks():
            yield BLOBS[record.digest]

        upload = self.directory.begin()
        try:
            await upload.append(chunks())
            await upload.commit(record.digest)
        finally:
            await upload.abort()

    async def save(self, *records):
        for record in records:
            if record.digest:
                await self.upload(record)
            await self.directory.save(record, [record.digest] if record.digest else [])

    async def save_extra(self, record):
        await self.upload(record)
        await self.directory.save_extra(record, [record.digest])

    async def has_blob(self, record, after_s=0):
        self.now += after_s
        self.directory.sweep()
        return await self.has_file(record)

    async def has_file(self, record):
        await self.directory.blobs.settled()
        return self.directory.files.blob(record.digest).exists()


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _descriptor: None)
    node = Node(tmp_path)
    await node.directory.load()
    yield node
    await node.stop()


async def test_a_late_copy_of_an_older_image_does_not_replace_the_newer_one(node):
    await node.save(NEW, OLD)
    await node.restart()
    assert node.directory.records == {NAME: NEW}


async def test_a_replaced_image_stays_for_a_rollback_across_a_restart_and_then_leaves_no_file(node):
    await node.save(OLD, NEW)
    await node.restart()
    assert await node.has_blob(OLD, after_s=REPLACED_S - 1)
    assert list(node.directory.replaced) == [OLD]
    assert not await node.has_blob(OLD, after_s=1)
    assert not list(node.path.glob("replaced/*"))


async def test_a_replaced_image_ends_on_time_although_another_tag_keeps_its_blobs(node):
    await node.save(OLD, replace(OLD, name=Name(APP, Tag("prod"))), NEW)
    assert await node.has_blob(OLD, after_s=REPLACED_S)
    assert not node.directory.replaced


async def test_a_replaced_image_ends_early_when_its_space_is_needed(node):
    await node.save(OLD, NEW)
    assert list(node.directory.needed()) == [NEW.digest]
    with pytest.raises(NoSpaceError):
        await node.directory.blobs.require(1000)
    assert not await node.has_blob(OLD)
    assert not node.directory.replaced


async def test_an_image_whose_tag_was_removed_does_not_come_back_at_a_restart(node):
    await node.save(OLD, TOMBSTONE)
    assert node.directory.removed == {OLD}
    await node.restart()
    assert not node.directory.replaced


@pytest.mark.parametrize(
    "records",
    [
        pytest.param([OLD, replace(OLD, version=20)], id="the same image is pushed again"),
        pytest.param([TOMBSTONE, replace(NEW, version=40)], id="a removed tag is pushed again"),
        pytest.param([replace(each, name=Name(APP, OLD.digest)) for each in (OLD, TOMBSTONE)], id="a digest goes"),
    ],
)
async def test_only_an_image_that_loses_a_tag_counts_as_replaced(node, records):
    await node.save(*records)
    assert not node.directory.replaced


async def test_a_power_cut_while_a_tag_moves_does_not_end_the_image_that_still_has_the_tag(node):
    await node.save(OLD)
    file = node.directory.files.record(NAME)
    before = file.read_bytes()
    await node.save(NEW)
    file.write_bytes(before)
    await node.restart()
    assert await node.has_blob(OLD, after_s=REPLACED_S)
    assert list(node.directory.objects(OLD)) == [OLD.digest]
    assert not node.directory.replaced


async def test_replaced_images_and_extra_copies_that_lack_a_blob_are_not_offered_after_a_restart(node):
    await node.save(OLD, NEW)
    await node.save_extra(replace(OLD, name=Name(APP, Tag("damaged"))))
    await node.save_extra(whole := replace(NEW, name=Name(APP, Tag("whole"))))
    node.directory.files.blob(OLD.digest).unlink()
    await node.restart()
    assert not node.directory.replaced
    assert list(node.directory.extra) == [whole.name]
    assert [len(list(node.path.glob(f"{each}/*"))) for each in ("replaced", "extra")] == [0, 1]


@pytest.mark.parametrize(
    ("winner", "at_once", "stays"),
    [
        pytest.param(OLD, False, True, id="other nodes have it"),
        pytest.param(OLD, True, False, id="the node is drained"),
        pytest.param(TOMBSTONE, False, False, id="it was removed"),
    ],
)
async def test_the_blobs_of_a_dropped_copy_wait_for_the_next_build_unless_they_must_go(node, winner, at_once, stays):
    name = Name(APP, OLD.digest)
    await node.save(record := replace(OLD, name=name))
    await node.directory.drop(record, replace(winner, name=name), at_once=at_once)
    assert not node.directory.records
    assert await node.has_blob(record) == stays


@pytest.mark.parametrize("at_once", [False, True])
async def test_the_blobs_of_a_dropped_extra_copy_wait_for_the_next_build_unless_they_must_go(node, at_once):
    await node.save_extra(OLD)
    node.directory.drop_extra(OLD, at_once=at_once)
    assert await node.has_blob(OLD) != at_once


async def test_dropping_an_older_image_spares_the_copies_of_the_newer_one(node):
    await node.save(NEW)
    node.directory.drop_extra(OLD)
    await node.save_extra(NEW)
    await node.directory.drop(OLD, NEW)
    node.directory.drop_extra(OLD)
    assert node.directory.records == {NAME: NEW}
    assert node.directory.has_extra(NEW)


async def test_a_node_without_a_copy_knows_only_the_root_manifest_of_an_image(node):
    assert list(node.directory.manifests(OLD)) == [OLD.digest]
    assert not node.directory.manifests(TOMBSTONE)


# What a restart finds.


async def test_a_drained_node_stays_drained_until_that_is_undone(node):
    for is_draining in (True, False):
        await node.directory.set_draining(is_draining)
        assert node.directory.is_draining == is_draining
        await node.restart()
        assert node.directory.is_draining == is_draining


async def test_a_node_remembers_the_names_and_marks_of_images_that_it_does_not_hold(node):
    await node.directory.save_names([NEW], [(ReportKind.ATTACHED, NEW)])
    found = await node.restart()
    assert (found.known, found.marks) == ([NEW], [(ReportKind.ATTACHED, NEW)])


@pytest.mark.parametrize("kind", ["current", "replaced", "extra"])
async def test_a_restarted_node_reports_and_serves_each_kind_of_copy(node, kind):
    await node.upload(OLD)
    node.directory.blobs.approve([OLD.digest])
    await (node.directory.save_extra if kind == "extra" else node.directory.save)(OLD, [OLD.digest])
    if kind == "replaced":
        await node.directory.drop(OLD, NEW)
    found = await node.restart()
    assert node.changed == {NAME}
    assert node.directory.blobs.manifests == {OLD.digest}
    assert OLD in (node.directory.replaced if kind == "replaced" else found.known)


async def test_a_restarted_node_knows_at_once_how_much_space_its_disk_has(node, monkeypatch):
    monkeypatch.setattr(DiskGuard, "available", lambda *_: Space(10, 10))
    await node.restart()
    assert node.directory.usage().capacity == 10


async def test_a_blob_of_the_wrong_size_is_deleted_at_the_start_and_its_image_awaits_repair(node):
    await node.save(OLD)
    node.directory.files.blob(OLD.digest).write_bytes(b"o")
    await node.restart()
    assert node.directory.broken == {NAME: OLD}
    assert not await node.has_file(OLD)
    await node.save(OLD)
    assert (node.directory.records, node.directory.broken) == ({NAME: OLD}, {})


async def test_a_dropped_copy_is_reported_and_does_not_come_back_at_a_restart(node):
    await node.save(BY_DIGEST)
    node.changed.clear()
    await node.directory.drop(BY_DIGEST, BY_DIGEST)
    assert node.changed == {BY_DIGEST.name}
    await node.restart()
    assert not node.directory.records


async def test_a_dropped_extra_copy_is_reported_and_does_not_come_back_at_a_restart(node):
    await node.save_extra(OLD)
    node.changed.clear()
    node.directory.drop_extra(OLD)
    assert node.changed == {NAME}
    await node.restart()
    assert not node.directory.extra


async def test_the_slow_deletion_of_an_extra_copy_does_not_hit_its_successor(node):
    await node.save_extra(OLD)
    await node.upload(NEW)
    delete = node.directory.files.delete
    change = node.directory.files.change
    steps = []

    async def delete_slowly(file):
        await asyncio.sleep(0)
        await delete(file)
        steps.append("deleted")

    async def write(*arguments):
        steps.append("written")
        await change(*arguments)

    node.directory.files.delete = delete_slowly
    node.directory.files.change = write
    node.directory.drop_extra(OLD)
    await node.directory.save_extra(NEW, [NEW.digest])
    assert steps == ["deleted", "written"]


# Freeing space.


@pytest.mark.parametrize("how", ["tombstone", "drop", "drop extra", "discard"])
@pytest.mark.parametrize("restarts", [False, True])
async def test_the_space_of_a_deleted_image_is_free_without_waiting_for_a_sweep(node, how, restarts):
    if how == "discard":
        await node.save(OLD, NEW)
    else:
        await (node.save_extra if how == "drop extra" else node.save)(BY_DIGEST)
    if restarts:
        await node.restart()
    node.changed.clear()
    if how == "tombstone":
        await node.save(replace(TOMBSTONE, name=BY_DIGEST.name))
    elif how == "drop":
        await node.directory.drop(BY_DIGEST, BY_DIGEST, at_once=True)
    elif how == "drop extra":
        node.directory.drop_extra(BY_DIGEST, at_once=True)
    else:
        node.directory.discard(OLD)
    assert not await node.has_file(OLD)
    assert node.changed


async def test_an_upload_that_no_manifest_lists_is_deleted_in_the_end(node):
    await node.upload(OLD)
    assert await node.has_blob(OLD, after_s=UPLOADED_S - 1)
    assert not await node.has_blob(OLD, after_s=1)


async def test_a_removed_image_leaves_nothing_in_memory(node):
    await node.save(OLD, TOMBSTONE)
    node.directory.discard(OLD)
    assert not node.directory.removed


async def test_deleting_an_image_spares_the_blobs_that_a_replaced_one_needs(node):
    await node.save(OLD, BY_DIGEST, NEW)
    await node.directory.drop(BY_DIGEST, BY_DIGEST, at_once=True)
    assert await node.has_blob(OLD, after_s=REPLACED_S - 1)


async def test_an_extra_copy_stays_for_good(node):
    await node.save_extra(OLD)
    assert await node.has_blob(OLD, after_s=2 * UPLOADED_S)


# Damage.


async def test_a_copy_whose_blob_is_lost_during_the_write_is_not_reported_as_held(node):
    change = node.directory.files.change

    async def lose_and_write(*arguments):
        node.directory.blobs.delete(OLD.digest)
        await change(*arguments)

    for save in (node.directory.save, node.directory.save_extra):
        await node.upload(OLD)
        with patch.object(node.directory.files, "change", lose_and_write), pytest.raises(NotFoundError):
            await save(OLD, [OLD.digest])
    assert (node.directory.records, node.directory.extra, node.directory.broken) == ({}, {}, {NAME: OLD})


async def test_a_damaged_blob_ends_only_the_copies_that_need_it(node):
    await node.save_extra(OLD)
    await node.save_extra(other := replace(NEW, name=Name(APP, Tag("other"))))
    await node.directory.save(OLD, BLOBS)
    node.directory.files.blob(OLD.digest).unlink()
    with pytest.raises(NotFoundError):
        await node.directory.reader.read(OLD.digest)
    assert (node.directory.records, node.directory.broken) == ({}, {NAME: OLD})
    assert list(node.directory.extra) == [other.name]


async def test_a_damaged_copy_is_reported_and_keeps_its_whole_blobs_for_the_repair(node):
    await node.upload(OLD)
    await node.upload(NEW)
    await node.directory.save(OLD, BLOBS)
    node.directory.files.blob(OLD.digest).unlink()
    node.changed.clear()
    with pytest.raises(NotFoundError):
        await node.directory.reader.read(OLD.digest)
    assert node.changed == {NAME}
    assert await node.has_blob(NEW, after_s=UPLOADED_S - 1)
    await node.directory.drop(OLD, TOMBSTONE)
    assert not node.directory.broken


async def test_a_replaced_image_that_is_copied_again_as_the_current_one_does_not_end(node):
    await node.save(OLD)
    await node.directory.drop(OLD, NEW)
    await node.save(OLD)
    assert await node.has_blob(OLD, after_s=REPLACED_S)
    assert list(node.directory.objects(OLD)) == [OLD.digest]


async def test_a_closed_directory_is_no_longer_hashed_because_another_agent_may_use_it(node):
    await node.save(OLD)
    await node.restart()
    is_hashing = asyncio.Event()
    checks = []

    async def check(_digest):
        checks.append(asyncio.current_task())
        is_hashing.set()
        await asyncio.Event().wait()

    node.directory.reader._check = check
    reading = asyncio.create_task(node.directory.reader.resolve(Request(APP, Kind.BLOB, OLD.digest)))
    await is_hashing.wait()
    node.directory.close()
    assert checks[0].cancelling()
    await reading
