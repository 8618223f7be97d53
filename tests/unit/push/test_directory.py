"""Which copies a node keeps on its disk, for how long, and which of them it finds again after a restart."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from mirror.core.disk import DiskGuard
from mirror.core.oci import Digest, Repository, Tag
from mirror.push.catalog import REPLACED_S, Name, Record
from mirror.push.directory import Directory
from mirror.push.files import Files, NoSpaceError

APP = Repository("skvaller.internal", "app")
NAME = Name(APP, Tag("dev"))
BLOBS = {Digest.of(each): each for each in (b"old", b"new")}
OLD = Record(NAME, Digest.of(b"old"), version=10)
NEW = Record(NAME, Digest.of(b"new"), version=20)
TOMBSTONE = Record(NAME, None, version=30)


class Node:
    """A directory with a clock that the test moves."""

    def __init__(self, path):
        self.path = path
        self.now = 0
        self.directory = Directory(
            Files(path, threads=None), 1000, lambda: self.now, lambda *_: None, guard=DiskGuard()
        )

    async def restart(self):
        await self.stop()
        self.directory = Directory(
            Files(self.path, threads=None), 1000, lambda: self.now, lambda *_: None, guard=DiskGuard()
        )
        await self.directory.load()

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
