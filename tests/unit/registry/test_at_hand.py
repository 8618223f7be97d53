"""What the store has at hand is answered in one step, exactly as in the ordinary way, and by the same rules."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from starlette.middleware import Middleware
from starlette.types import Scope

from mirror.cluster.members import Target
from mirror.content.source import Content, MemoryBody, Request
from mirror.observability.journal import Journal
from mirror.observability.metrics import Metrics
from mirror.oci import OCTET_STREAM, Descriptor, Digest
from mirror.peers.headers import Load
from mirror.peers.mac import PeerMac
from mirror.registry.at_hand import AtHand
from mirror.registry.endpoints import create_registry
from mirror.registry.middleware import LoopbackMiddleware, PeerMacMiddleware, is_of_member
from mirror.server.http_server import HttpServer
from mirror.stores.oci_layout import OciLayout
from tests.serving import HOST, free_port

BLOB = random.Random(5).randbytes(3_000_000)
MANIFEST = b'{"mediaType":"application/vnd.oci.image.manifest.v1+json","layers":[]}'
BLOB_PATH = f"/v2/lib/app/blobs/{Digest.of(BLOB)}?ns=registry.test"
MANIFEST_PATH = f"/v2/lib/app/manifests/{Digest.of(MANIFEST)}?ns=registry.test"


class Counted(OciLayout):
    """Counts what was asked for in the ordinary way."""

    opened = 0

    async def open(self, request: Request) -> Content:
        self.opened += 1
        return await super().open(request)


class Face:
    """A client's port in front of a layout; `quick` answers what is at hand first."""

    def __init__(self, directory: Path, *, quick: bool = True) -> None:
        blobs = directory / "blobs" / "sha256"
        blobs.mkdir(parents=True, exist_ok=True)
        for data in (BLOB, MANIFEST):
            (blobs / Digest.of(data).hex).write_bytes(data)
        self.blob = blobs / Digest.of(BLOB).hex
        self.store = Counted(directory, 10**9)
        self.metrics, self.journal = Metrics(), Journal()
        face = self.metrics.face("client")
        observer = self.journal.face("client", face)
        app = create_registry(self.store, observer, [Middleware(LoopbackMiddleware, observer=face)])
        at_hand = AtHand(self.store.at_hand, self.store, observer).answer if quick else None
        self.server = HttpServer(app, HOST, free_port(), 1, observer=face, at_hand=at_hand)

    @asynccontextmanager
    async def client(self) -> AsyncGenerator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        self.server.bind()
        serving = asyncio.create_task(self.server.serve())
        reader, writer = await asyncio.open_connection(HOST, self.server.port)
        try:
            yield reader, writer
        finally:
            writer.close()
            self.server.stop()
            await serving


def asked(path: str, *lines: str) -> bytes:
    return "\r\n".join([f"GET {path} HTTP/1.1", "Host: localhost", *lines, "", ""]).encode()


async def answered(reader: asyncio.StreamReader) -> tuple[list[str], bytes]:
    """An answer's head without its date, and its body."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
    length = next((int(line.split(": ")[1]) for line in head if line.startswith("content-length")), 0)
    return [line for line in head if not line.startswith("date")], await reader.readexactly(length)


REQUESTS = {
    "a blob": (asked(BLOB_PATH), True),
    "a manifest": (asked(MANIFEST_PATH), True),
    "a part": (asked(BLOB_PATH, "Range: bytes=100-2000000"), True),
    "a small part": (asked(BLOB_PATH, "Range: bytes=-100"), True),
    "all as a part": (asked(BLOB_PATH, "Range: bytes=0-"), True),
    "nothing of it": (asked(BLOB_PATH, "Range: bytes=3000000-"), False),
    "what the client has": (asked(BLOB_PATH, f'If-None-Match: "{Digest.of(BLOB)}"'), False),
    "a blob as a manifest": (asked(BLOB_PATH.replace("blobs", "manifests")), False),
    "what is not there": (asked(f"/v2/lib/app/blobs/{Digest.of(b'')}?ns=registry.test"), False),
    "nonsense": (asked("/v2/lib/app/blobs/sha256:1?ns=registry.test"), False),
    "another host": (asked(BLOB_PATH).replace(b"localhost", b"evil.example"), False),
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_an_answer_in_one_step_is_the_ordinary_one(tmp_path: Path, name: str) -> None:
    request, at_hand = REQUESTS[name]
    answers, entries, counted = [], [], []
    for quick in (True, False):
        face = Face(tmp_path / str(quick), quick=quick)
        async with face.client() as (reader, writer):
            for _ in range(2):  # on one connection
                writer.write(request)
                answers.append(await answered(reader))
            await asyncio.sleep(0)
            if quick and at_hand:
                assert face.store.opened == 0
        entries.append([(each.status, each.source, each.bytes, each.complete) for each in face.journal.recent()])
        samples = [sample for metric in face.metrics.registry.collect() for sample in metric.samples]
        names = ("skvaller_requests_total", "skvaller_content_bytes_total", "skvaller_pulls_total")
        counted.append([sample for sample in samples if sample.name in (*names, "skvaller_refused_requests_total")])
    assert all(answer == answers[0] for answer in answers)
    assert entries[0] == entries[1]
    assert counted[0] == counted[1]


async def test_members_alone_get_a_manifest_in_one_step_on_the_port_for_peers(tmp_path: Path) -> None:
    face, mac, me = Face(tmp_path), PeerMac(b"k" * 32), Target("me", "1.1")
    observer = face.journal.face("peer", face.metrics.face("peer"))
    app = create_registry(
        face.store,
        observer,
        [Middleware(PeerMacMiddleware, observer=face.metrics.face("peer"), mac=mac, me=lambda: me)],
    )

    def admits(scope: Scope, url: bytes) -> bool:
        return is_of_member(scope, url, mac, me)

    at_hand = AtHand(face.store.at_hand, face.store, observer, admits, lambda: [Load(1, 4).header])
    face.server = HttpServer(app, HOST, face.server.port, 1, at_hand=at_hand.answer)
    async with face.client() as (reader, writer):
        for other in (MANIFEST_PATH, f"{MANIFEST_PATH}&other"):
            writer.write(asked(MANIFEST_PATH, f"Skvaller-Mac: {mac.sign(me, 'GET', other, '')}"))
            head, body = await answered(reader)
            if other == MANIFEST_PATH:
                assert body == MANIFEST
                assert "skvaller-load: 1/4" in head
            else:
                assert head[0] == "HTTP/1.1 403 Forbidden"
    assert face.store.opened == 0


async def test_requests_on_one_connection_are_answered_in_order(tmp_path: Path) -> None:
    face = Face(tmp_path)
    async with face.client() as (reader, writer):
        writer.write(3 * (asked(BLOB_PATH) + asked(MANIFEST_PATH) + asked("/v2/")))
        for _ in range(3):
            assert [(await answered(reader))[1] for _ in range(3)] == [BLOB, MANIFEST, b"{}"]


async def test_an_idle_connection_stays_open_after_an_answer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mirror.server.request_limits.REQUEST_S_MAX", 0.2)
    async with Face(tmp_path).client() as (reader, writer):
        for _ in range(2):
            writer.write(asked(MANIFEST_PATH))
            assert (await answered(reader))[1] == MANIFEST
            await asyncio.sleep(0.5)
        writer.write(asked(MANIFEST_PATH)[:20])  # and one that does not go on is closed as ever
        assert await asyncio.wait_for(reader.read(), 5) == b""


async def test_a_file_that_breaks_off_goes_on_from_elsewhere_in_the_same_answer(tmp_path: Path) -> None:
    face = Face(tmp_path)
    cut = 1_000_000

    async def elsewhere(request: Request) -> Content:
        assert request.range is not None
        positions = request.range.resolve(len(BLOB))
        body = MemoryBody(BLOB[positions.start : positions.stop])
        return Content(Descriptor(OCTET_STREAM, request.digest, len(BLOB)), positions, body, "upstream")

    def find(request: Request) -> Content | None:
        content = face.store.at_hand(request)
        if request.digest == Digest.of(BLOB):
            os.truncate(face.blob, cut)
        return content

    face.store.open = elsewhere  # type: ignore[method-assign]
    observer = face.journal.face("client", face.metrics.face("client"))
    face.server._zero_copy.at_hand = AtHand(find, face.store, observer).answer
    async with face.client() as (reader, writer):
        writer.write(asked(BLOB_PATH))
        assert (await answered(reader))[1] == BLOB
        writer.write(asked(MANIFEST_PATH))
        assert (await answered(reader))[1] == MANIFEST
    assert [each.complete for each in face.journal.recent()] == [True, True]


async def test_what_goes_wrong_in_the_short_way_is_answered_in_the_ordinary_one(tmp_path: Path) -> None:
    face = Face(tmp_path)

    def find(*_: object) -> None:
        raise ValueError("a mistake")

    face.server._zero_copy.at_hand = find
    async with face.client() as (reader, writer):
        writer.write(asked(MANIFEST_PATH))
        assert (await answered(reader))[1] == MANIFEST


async def test_a_client_that_leaves_ends_its_answer(tmp_path: Path) -> None:
    face = Face(tmp_path)
    async with face.client() as (_, writer):
        before = len(list(Path("/proc/self/fd").iterdir()))
        _, other = await asyncio.open_connection(HOST, face.server.port, limit=1000)
        other.write(asked(BLOB_PATH))
        while not list(face.journal.running()):
            await asyncio.sleep(0.01)
        other.transport.abort()
        while list(face.journal.running()):
            await asyncio.sleep(0.01)
        assert [each.complete for each in face.journal.recent()] == [False]
        await asyncio.sleep(0.05)
        assert len(list(Path("/proc/self/fd").iterdir())) == before
        assert not writer.is_closing()


async def test_a_connection_stays_while_it_is_used_and_is_closed_when_it_is_idle(tmp_path, monkeypatch):
    monkeypatch.setattr("mirror.server.http_server.KEEP_ALIVE_S", 1)
    face = Face(tmp_path)
    async with face.client() as (reader, writer):
        for _ in range(8):
            writer.write(asked(MANIFEST_PATH))
            assert (await answered(reader))[1] == MANIFEST
            await asyncio.sleep(0.2)
        assert await asyncio.wait_for(reader.read(), 5) == b""
    assert not face.store.opened
