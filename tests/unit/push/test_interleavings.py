"""Pushes and removals that overlap with each other, with a cancellation, or with damage to the disk."""

import asyncio
import threading
from contextlib import suppress
from types import SimpleNamespace

import pytest

from mirror.core.content.source import Request
from mirror.core.disk import DiskGuard
from mirror.core.errors import NotFoundError, UnavailableError
from mirror.core.oci import Digest, Kind, Repository, Tag
from mirror.push import upload as upload_module
from mirror.push.catalog import Name, Record
from mirror.push.directory import Directory
from mirror.push.fetcher import Fetcher
from mirror.push.files import Files
from mirror.push.upload import Upload
from tests.unit.push.agents import APP, agents, manifest
from tests.waiting import until

OLD, NEW = b"old layer", b"new layer"
NAME = Name(Repository("skvaller.internal", "app"), Tag("v1"))


def hold(monkeypatch, owner, method, applies):
    """Make the calls of a coroutine method for which `applies` is true wait for `released`."""
    held, original = SimpleNamespace(reached=asyncio.Event(), released=asyncio.Event()), getattr(owner, method)

    async def waiting(self, first, *more):
        if applies(first):
            held.reached.set()
            await held.released.wait()
        return await original(self, first, *more)

    monkeypatch.setattr(owner, method, waiting)
    return held


def hold_thread(monkeypatch, owner, method):
    """Make all calls of a method that runs in a thread wait for `released`."""
    held = SimpleNamespace(reached=threading.Event(), released=threading.Event(), ended=threading.Event())
    original = getattr(owner, method)

    def waiting(*args):
        held.reached.set()
        held.released.wait(30)
        try:
            return original(*args)
        finally:
            held.ended.set()

    monkeypatch.setattr(owner, method, waiting)
    return held


@pytest.fixture
async def directory(tmp_path):
    directory = Directory(Files(tmp_path, threads=None), 1000, lambda: 0, lambda *_: None, guard=DiskGuard())
    await directory.load()
    yield directory
    directory.close()


async def chunks(*each):
    for chunk in each:
        yield chunk


@pytest.mark.slow
async def test_a_push_whose_client_gave_up_does_not_replace_a_later_one(tmp_path, monkeypatch):
    copy = hold(monkeypatch, Fetcher, "_download", lambda request: request.digest == Digest.of(OLD))
    async with agents(tmp_path, 2) as (agent, _):
        for blob in (b"{}", OLD):
            await agent.upload(blob)
        _, writer = await asyncio.open_connection("127.0.0.1", agent.settings.client_port)
        head = f"PUT {APP}/manifests/v1 HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {agent.token}\r\n"
        writer.write(f"{head}Content-Length: {len(manifest(OLD))}\r\n\r\n".encode() + manifest(OLD))
        await until(copy.reached.is_set)
        writer.close()
        await writer.wait_closed()

        assert (await agent.push("v1", NEW)).status == 201
        copy.released.set()
        await until(lambda: sum(agent.metric("pushes_total", result=each) for each in ("pushed", "failed")) == 2)
        assert (await agent.send("GET", f"{APP}/manifests/v1")).body == manifest(NEW)


@pytest.mark.slow
@pytest.mark.parametrize("slower", ["removal", "push"])
async def test_removing_a_digest_spares_a_tag_that_is_pushed_again_meanwhile(tmp_path, monkeypatch, slower):
    async with agents(tmp_path) as (agent,):
        for tag in ("a", "b"):
            await agent.push(tag, OLD)
        removal, push = agent.send("DELETE", f"{APP}/manifests/{Digest.of(manifest(OLD))}"), agent.push("b", NEW)
        first, second = (removal, push) if slower == "removal" else (push, removal)
        write = hold(monkeypatch, Directory, "save", lambda record: (record.digest is None) == (slower == "removal"))
        running = asyncio.create_task(first)
        await until(write.reached.is_set)
        await asyncio.sleep(0.002)  # versions count milliseconds
        statuses = {(await second).status}
        write.released.set()
        assert statuses | {(await running).status} == {201, 202}
        assert list(await agent.images()) == ["skvaller.internal/app:b"]
        assert (await agent.send("GET", f"{APP}/manifests/b")).body == manifest(NEW)


async def test_an_upload_replaces_a_damaged_file(tmp_path):
    async with agents(tmp_path) as (agent,):
        await agent.push("v1", OLD)
        used = agent.metric("pushed_bytes")
        (agent.settings.push_dir / "blobs" / "sha256" / Digest.of(OLD).hex).write_bytes(bytes(len(OLD)))
        assert (await agent.push("v2", OLD)).status == 201
        assert (await agent.send("GET", f"{APP}/blobs/{Digest.of(OLD)}")).body == OLD
        assert agent.metric("pushed_bytes") == used
        await until(lambda: not agent.files("uploads"))


@pytest.mark.parametrize("when", ["before", "during"])
async def test_a_record_is_not_kept_if_one_of_its_blobs_was_found_damaged(directory, tmp_path, monkeypatch, when):
    digest, upload = Digest.of(NEW), directory.begin()
    await upload.append(chunks(NEW))
    await upload.commit(digest)
    await directory.save(previous := Record(NAME, None, version=1), ())

    async def find_damage():
        (tmp_path / "blobs" / "sha256" / digest.hex).unlink()
        with pytest.raises(NotFoundError):
            await directory.reader.open(Request(NAME.repository, Kind.BLOB, digest))

    if when == "before":
        await find_damage()
    write = hold_thread(monkeypatch, Files, "write_record")
    saving = asyncio.create_task(directory.save(Record(NAME, digest, version=2), [digest]))
    if when == "during":
        await until(write.reached.is_set)
        await find_damage()
    write.released.set()
    with pytest.raises(NotFoundError):
        await saving
    assert directory.records == ({NAME: previous} if when == "before" else {})


@pytest.mark.parametrize("step", ["closing", "aborting", "committing"])
async def test_a_cancelled_copy_leaves_no_file(directory, tmp_path, monkeypatch, step):
    monkeypatch.setattr(upload_module, "WRITE_BYTES", 1)
    thread = hold_thread(monkeypatch, Upload, "_finish" if step == "committing" else "_write")
    broke_off = asyncio.Event()

    async def body_chunks():
        yield NEW
        if step != "committing":
            broke_off.set()
            raise UnavailableError("the holder is gone")

    async def aclose():
        if step == "closing" and not asyncio.current_task().cancelling():
            await asyncio.Event().wait()

    async def open_at_holder(_request):
        body = SimpleNamespace(chunks=body_chunks, aclose=aclose)
        return SimpleNamespace(holder="n1", descriptor=SimpleNamespace(size=len(NEW)), body=body)

    fetcher = Fetcher(None, None, directory, SimpleNamespace(open=open_at_holder), None)
    copying = asyncio.create_task(fetcher.gather(NAME.repository, Digest.of(NEW), lambda _: None, admit=None))
    await until(lambda: thread.reached.is_set() and (step == "committing" or broke_off.is_set()))
    copying.cancel()
    if step != "committing":
        thread.released.set()
    with suppress(asyncio.CancelledError):
        await copying
    thread.released.set()
    await until(thread.ended.is_set)
    await directory.blobs.settled()
    assert directory.blobs.bytes == 0
    await until(lambda: not any((tmp_path / "uploads").iterdir()))
