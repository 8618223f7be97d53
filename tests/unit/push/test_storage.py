"""A node's copies under damage, power cuts and disks that cannot be used, and the command that empties a node."""

import json
import os
import threading
import time
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path

import pytest

from mirror.core.content.source import Request
from mirror.core.disk import DiskGuard, Space
from mirror.core.errors import NotFoundError
from mirror.core.oci import Digest, Kind, Repository, Tag
from mirror.core.options import SettingsError
from mirror.push import reader, replica
from mirror.push.catalog import Catalog, Name, Record
from mirror.push.directory import Directory
from mirror.push.files import Files, NoSpaceError
from tests.unit.push.agents import APP, agents, manifest
from tests.waiting import until

LAYER = b"a layer"
DIGEST = Digest.of(LAYER)
NAME = Name(Repository("skvaller.internal", "app"), Tag("v1"))
RECORD = Record(NAME, DIGEST, len(LAYER), pushed_at=1000, expires_at=2000, version=1_000_000)
REQUEST = Request(NAME.repository, Kind.BLOB, DIGEST)


@asynccontextmanager
async def opened(path, guard=None):
    with closing(
        Directory(Files(path, threads=None), 10**6, lambda: 0, lambda *_: None, guard or DiskGuard())
    ) as directory:
        await directory.load()
        yield directory


async def store(directory):
    async def chunks():
        yield LAYER

    upload = directory.begin()
    try:
        await upload.append(chunks())
        await upload.commit(DIGEST)
    finally:
        await upload.abort()
    await directory.save(RECORD, [DIGEST])


def blob_file(path):
    return path / "blobs" / "sha256" / DIGEST.hex


async def test_a_file_is_synced_before_it_gets_its_name_and_a_record_after_its_blobs(tmp_path, monkeypatch):
    steps, rename = [], Path.replace
    monkeypatch.setattr(os, "fsync", lambda descriptor: steps.append(("sync", os.fstat(descriptor).st_ino)))
    monkeypatch.setattr(Path, "replace", lambda old, new: steps.append(("name", old.stat().st_ino)) or rename(old, new))
    async with opened(tmp_path) as directory:
        await store(directory)
    files = [blob_file(tmp_path), *(tmp_path / "records").iterdir()]
    inodes = [(each.stat().st_ino, each.parent.stat().st_ino) for each in files]
    assert steps == [step for file, parent in inodes for step in (("sync", file), ("name", file), ("sync", parent))]


@pytest.mark.parametrize("found_by", ["a small read", "a large read", "the scrub"])
async def test_a_changed_byte_ends_the_copy_but_not_the_memory_of_its_name(tmp_path, monkeypatch, found_by):
    async with opened(tmp_path) as directory:
        await store(directory)
    blob_file(tmp_path).write_bytes(LAYER.upper())
    async with opened(tmp_path) as directory:
        if found_by == "a small read":
            with pytest.raises(NotFoundError):
                await directory.reader.open(REQUEST)
        elif found_by == "a large read":
            monkeypatch.setattr(reader, "VERIFY_FIRST_BYTES_MAX", 1)
            await directory.reader.resolve(REQUEST)
        else:
            await directory.reader.scrub()
        await until(lambda: not directory.records and not blob_file(tmp_path).exists())
    async with opened(tmp_path) as directory:
        assert (directory.blobs.sizes, directory.records, directory.broken) == ({}, {}, {NAME: RECORD})


@pytest.mark.slow
async def test_no_flipped_bit_in_a_record_gives_another_record(tmp_path):
    async with opened(tmp_path) as directory:
        await store(directory)
    (file,) = (tmp_path / "records").iterdir()
    data = file.read_bytes()
    for position in range(len(data)):
        file.write_bytes(data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :])
        async with opened(tmp_path) as directory:
            assert [*directory.records.values(), *directory.broken.values()] in ([], [RECORD]), position


async def test_a_record_that_0_2_expired_by_its_own_clock_beats_older_images_but_not_a_real_copy(tmp_path):
    async with opened(tmp_path) as directory:
        await store(directory)
    (file,) = (tmp_path / "records").iterdir()
    file.write_text(json.dumps({"record": RECORD.to_json(), "objects": {}, "manifests": []}))
    catalog = Catalog()
    catalog.remember(Record(NAME, DIGEST, version=RECORD.version - 1))
    async with opened(tmp_path) as directory:
        catalog.remember(directory.records[NAME])
    assert catalog.find(NAME) is None
    catalog.remember(RECORD)
    assert catalog.find(NAME) == RECORD


async def test_a_second_agent_in_one_directory_has_no_copies_until_the_first_is_gone(tmp_path):
    async with opened(tmp_path) as first, opened(tmp_path) as second:
        await store(first)
        await second.load()
        assert not second.records
        with pytest.raises(NoSpaceError, match="another agent uses the same push_dir"):
            await store(second)
        first.close()
        assert (await second.load()).known == [RECORD]
        assert not second.files.problem


@pytest.mark.parametrize(("left", "lacks"), [(Space(3, 9), "space"), (Space(99, 0), "inodes")])
async def test_the_disk_guard_stops_a_blob_but_not_a_removal(tmp_path, monkeypatch, left, lacks):
    monkeypatch.setattr(guard := DiskGuard(kubelet=True), "available", lambda _directory: left)
    async with opened(tmp_path, guard) as directory:
        with pytest.raises(NoSpaceError, match=f"not enough free {lacks}.*disk_free_min"):
            await store(directory)
        await directory.save(Record(NAME, None, version=1), ())
        assert (directory.blobs.bytes, list(directory.records)) == (0, [NAME])


@pytest.mark.slow
async def test_an_agent_starts_with_a_push_dir_that_cannot_be_written_and_uses_it_once_it_can(tmp_path):
    (tmp_path / "file").touch()
    async with agents(tmp_path, push_dir=tmp_path / "file" / "pushed") as (agent,):
        assert "push_dir cannot be written" in (await agent.push("v1", LAYER)).error
        assert "push_dir cannot be written" in json.loads((await agent.send("GET", "/-/api/pushed")).body)["problem"]
        (tmp_path / "file").unlink()

        async def accepts():
            return (await agent.push("v1", LAYER)).status == 201

        await until(accepts)


async def test_one_directory_for_copies_and_the_layout_is_refused(tmp_path):
    (tmp_path / "both").mkdir()
    (tmp_path / "link").symlink_to("both")
    with pytest.raises(SettingsError, match="push_dir and layout_dir must differ"):
        async with agents(tmp_path, push_dir=tmp_path / "link", layout_dir=tmp_path / "both"):
            pass


@pytest.mark.slow
async def test_drain_says_when_a_node_can_go_and_lasts_until_it_is_undone(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(replica, "Timing", partial(replica.Timing, emptying_s=0.5, members_s=0.1, joining_s=0.5))
    secret = ("--secret-file", tmp_path / "secret")
    async with agents(tmp_path) as (only,):
        await only.push("v1", LAYER)
        assert (await only.send("POST", "/-/drain", token="wrong")).status == 403
        assert await only.command("drain", *secret, "--timeout", "0") == 1
        assert "skvaller.internal/app:v1: 0 of 1 copies on other nodes" in capsys.readouterr().err
        assert "n0 is drained: run `skvaller drain --undo`" in (await only.upload(b"more")).error
    async with agents(tmp_path, 2, keepers=1) as (old, new):
        await until(new.replica.reports.drained)
        assert await new.command("members") == 0
        assert capsys.readouterr().out.count("alive (drained)") == 1
        assert await old.command("drain", *secret) == 0
        assert "safe to delete" in capsys.readouterr().out
        assert blob_file(new.settings.push_dir).read_bytes() == LAYER
        await until(lambda: not old.files("records") and not old.files("blobs"))
        assert (await old.send("GET", f"{APP}/manifests/v1")).body == manifest(LAYER)
        assert await old.command("drain", *secret, "--undo") == 0
        await until(lambda: old.files("records"))


@pytest.mark.slow
async def test_only_the_named_nodes_keep_copies(tmp_path):
    async with agents(tmp_path, 2, keepers=1, push_nodes="db-*,?1") as (entry, _):
        assert (await entry.push("v1", LAYER)).status == 201
        assert (await entry.images())[str(NAME)]["holders"] == ["n1"]


@pytest.mark.slow
async def test_the_event_loop_makes_no_file_call_in_push_dir(tmp_path, monkeypatch):
    threads = set()

    def watched(call, path, *args, **kwargs):
        if "/pushed" in str(path):
            threads.add(threading.current_thread().name.partition("_")[0])
        return call(path, *args, **kwargs)

    async with agents(tmp_path) as (agent,):
        for name in ("stat", "statvfs", "open", "replace", "link", "unlink"):
            monkeypatch.setattr(os, name, partial(watched, getattr(os, name)))
        for layer in (b"first", LAYER, LAYER):
            await agent.push("v1", layer)
        assert (await agent.send("GET", f"{APP}/blobs/{DIGEST}")).body == LAYER
        await agent.images()
        await agent.send("DELETE", f"{APP}/manifests/v1")
    assert threads == {"push"}


@pytest.mark.slow
async def test_a_rebuild_on_a_full_disk_waits_until_replaced_builds_are_deleted(tmp_path, monkeypatch):
    def available(*_):
        return Space(25_000 - sum(on_disk.values()), 99)

    def slow_unlink(path, unlink=Path.unlink, **more):
        time.sleep(0.05)
        unlink(path, **more)
        on_disk.pop(path.name, None)

    on_disk = {}
    async with agents(tmp_path) as (agent,):
        monkeypatch.setattr(DiskGuard, "available", available)
        monkeypatch.setattr(Path, "unlink", slow_unlink)
        for layer in (bytes([number]) * 10_000 for number in range(4)):
            assert (await agent.push("dev", layer)).status == 201
            on_disk[Digest.of(layer).hex] = len(layer)
