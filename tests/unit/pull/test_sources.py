"""The order of sources, and how a pull survives their failures."""

import asyncio
import json
import os
import random
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from mirror.core.content.chunks import read_chunk
from mirror.core.content.resuming import RESUMES_MAX
from mirror.core.content.source import Content, Request, read_all
from mirror.core.content.trace import RequestTrace, StepKind
from mirror.core.disk import DiskGuard
from mirror.core.errors import CorruptError, NotFoundError, RefusedError, SourceError, UnavailableError
from mirror.core.oci import OCI_MANIFEST, OCTET_STREAM, ByteRange, Digest, Kind, Repository
from mirror.p2p.cluster.members import Holder, Target
from mirror.p2p.peers import quarantine as quarantine_module
from mirror.p2p.transfers.single_flight import InFlight
from mirror.p2p.transfers.transfer import HELD_BACK_BYTES
from mirror.pull import sources as pull_module
from mirror.stores import ContentAdded
from mirror.stores.oci_layout import OciLayout
from tests.support.fakes import FakeRegistry, FakeStore
from tests.unit.pull.pulling_node import PullingNode, node_with
from tests.waiting import HANG_S, until

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator
    from pathlib import Path

REPOSITORY = Repository("registry.test", "lib/app")
DATA = random.Random(7).randbytes(1000)
DIGEST = Digest.of(DATA)
LARGE = random.Random(8).randbytes(10_000_000)
"""Too large to be verified before its first byte is sent."""
BLOB = Request(REPOSITORY, Kind.BLOB, DIGEST)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncGenerator[PullingNode]:
    """A node whose store keeps the objects that pass through."""
    async with node_with(OciLayout(tmp_path, 10**8, guard=DiskGuard()), tmp_path) as node:
        yield node


@pytest.fixture
async def relaying(tmp_path: Path) -> AsyncGenerator[PullingNode]:
    """A node whose runtime stores the objects."""
    async with node_with(FakeStore(), tmp_path) as node:
        yield node


@pytest.fixture
async def verifying(tmp_path: Path) -> AsyncGenerator[PullingNode]:
    async with node_with(FakeStore(), tmp_path, verify="always") as node:
        yield node


async def read(content: Content) -> bytes:
    return await read_all(content.body, len(LARGE))


async def test_a_peer_is_asked_before_upstream(node: PullingNode) -> None:
    node.peers.objects[DIGEST] = node.upstream.objects[DIGEST] = DATA
    content = await node.pull.open(BLOB)
    assert (content.origin, await read(content)) == ("peer", DATA)
    assert node.upstream.asked == []


async def test_an_object_that_passed_through_whole_comes_from_the_store_next_time(node: PullingNode) -> None:
    node.upstream.objects[DIGEST] = DATA
    assert (await read(await node.pull.open(BLOB))) == DATA
    content = await node.pull.open(BLOB)
    assert (content.origin, await read(content)) == ("store", DATA)
    assert len(node.upstream.asked) == 1


async def test_a_partial_object_is_not_stored(node: PullingNode) -> None:
    node.upstream.objects[DIGEST] = DATA
    assert await read(await node.pull.open(BLOB.in_part(ByteRange(10, 19)))) == DATA[10:20]
    assert (await node.pull.open(BLOB)).origin == "upstream"


@pytest.mark.parametrize("failure", [NotFoundError("stale"), UnavailableError("down")])
async def test_the_registry_replaces_peers_that_fail(node: PullingNode, failure: SourceError) -> None:
    node.peers.failure = failure
    node.upstream.objects[DIGEST] = DATA
    assert (await node.pull.open(BLOB)).origin == "upstream"


async def test_an_artifact_without_a_config_is_whole_on_every_node_also_without_the_registry(node: PullingNode) -> None:
    """No client fetches the config `{}`, so no node has it."""
    layer = {"digest": str(DIGEST), "size": len(DATA)}
    document = {"mediaType": OCI_MANIFEST, "config": {"digest": str(Digest.of(b"{}")), "size": 2}, "layers": [layer]}
    manifest = json.dumps(document).encode()
    node.peers.objects = {DIGEST: DATA, Digest.of(manifest): manifest}
    node.upstream.failure = UnavailableError("down")
    wanted = Request(REPOSITORY, Kind.MANIFEST, Digest.of(manifest), all_or_nothing=True)
    assert await read(await node.pull.open(wanted)) == manifest
    assert await read(await node.pull.open(replace(BLOB, reference=Digest.of(b"{}")))) == b"{}"


async def test_an_object_is_not_reported_missing_if_a_source_did_not_answer(node: PullingNode) -> None:
    node.peers.failure = UnavailableError("down")
    with pytest.raises(UnavailableError):
        await node.pull.open(BLOB)
    node.peers.failure = None
    with pytest.raises(NotFoundError):
        await node.pull.open(BLOB)


async def test_the_registrys_refusal_is_relayed(node: PullingNode) -> None:
    node.upstream.failure = RefusedError(401, (("WWW-Authenticate", "Basic"),))
    with pytest.raises(RefusedError):
        await node.pull.open(BLOB)
    with pytest.raises(RefusedError):
        await node.pull.resolve(BLOB)


async def test_a_broken_download_continues_from_another_source_in_the_same_response(node: PullingNode) -> None:
    node.peers.objects[DIGEST] = node.upstream.objects[DIGEST] = DATA
    node.peers.breaks_after = 300
    content = await node.pull.open(BLOB)
    assert await read(content) == DATA
    assert node.peers.asked == ["GET all", "GET bytes=300-", "GET bytes=600-", "GET bytes=900-"]


async def test_a_broken_download_continues_from_the_registry_if_no_peer_is_left(relaying: PullingNode) -> None:
    relaying.peers.objects[DIGEST] = relaying.upstream.objects[DIGEST] = DATA
    relaying.peers.breaks_after = 300
    content = await relaying.pull.open(BLOB)
    relaying.peers.failure = UnavailableError("gone")
    assert await read(content) == DATA
    assert relaying.upstream.asked == ["GET bytes=300-"]
    assert content.givers == ["peer", "upstream"]


@pytest.mark.parametrize("held_s", [60.0, 0.0])
async def test_an_unreadable_file_continues_from_a_peer_and_the_store_is_skipped_for_a_while(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, held_s: float
) -> None:
    monkeypatch.setattr(pull_module, "UNREADABLE_S", held_s)
    store = FakeStore(objects={DIGEST: DATA}, breaks_after=300)
    async with node_with(store, tmp_path) as node:
        node.peers.objects[DIGEST] = DATA
        pull = node.pull
        assert await read(await pull.open(BLOB)) == DATA
        assert node.peers.asked == ["GET bytes=300-"]
        assert (await pull.open(BLOB)).origin == ("peer" if held_s else "store")


async def test_a_layout_file_that_is_truncated_while_it_is_read_fails_no_response(
    node: PullingNode, tmp_path: Path
) -> None:
    node.upstream.objects[DIGEST] = DATA
    assert await read(await node.pull.open(BLOB)) == DATA
    pull = node.pull
    content = await pull.open(BLOB)
    assert content.origin == "store"
    os.truncate(tmp_path / "blobs" / "sha256" / DIGEST.hex, 300)
    assert await read(content) == DATA
    rest = await pull.open(BLOB.in_part(ByteRange.starting_at(300)))
    assert (rest.origin, await read(rest)) == ("upstream", DATA[300:])


async def test_a_broken_transfer_continues_from_a_peer(relaying: PullingNode) -> None:
    class Slow(FakeRegistry):
        """A registry that breaks off after a peer has got the object too."""

        async def open(self, request: Request) -> Content:
            relaying.peers.objects[DIGEST] = DATA
            return await super().open(request)

    relaying.upstream = Slow(objects={DIGEST: DATA}, breaks_after=300)
    content = await relaying.pull.open(BLOB)
    assert await read(content) == DATA
    assert relaying.upstream.asked == ["GET all"]
    assert relaying.peers.asked == ["GET bytes=300-"]


async def test_an_object_that_keeps_breaking_off_is_given_up(relaying: PullingNode) -> None:
    relaying.peers.objects[DIGEST] = DATA
    relaying.peers.breaks_after = 1
    content = await relaying.pull.open(BLOB)
    with pytest.raises(UnavailableError):
        await read(content)
    assert len(relaying.peers.asked) == 1 + RESUMES_MAX


async def test_a_layout_stores_the_whole_object_although_its_reader_left_early(node: PullingNode) -> None:
    node.peers.objects[DIGEST] = DATA
    content = await node.pull.open(BLOB)
    await content.body.aclose()
    async with asyncio.timeout(HANG_S):
        while (await node.pull.open(BLOB)).origin != "store":
            await asyncio.sleep(0.01)


async def test_wrong_bytes_that_are_hashed_are_never_stored_or_served_whole(node: PullingNode) -> None:
    wrong = LARGE[:-1] + b"x"
    node.peers.objects[Digest.of(LARGE)] = wrong
    content = await node.pull.open(BLOB.by_digest(Digest.of(LARGE)))
    with pytest.raises(CorruptError):
        await read(content)
    with pytest.raises(NotFoundError):
        await node.store.open(BLOB.by_digest(Digest.of(LARGE)))


async def test_an_object_that_a_peer_has_whole_is_relayed_without_a_transfer(relaying: PullingNode) -> None:
    relaying.peers.objects[DIGEST] = DATA
    for _ in range(2):
        assert await read(await relaying.pull.open(BLOB)) == DATA
    assert relaying.peers.asked == ["GET all"] * 2


async def test_a_small_object_is_fetched_from_a_peer_once_for_all_clients(
    relaying: PullingNode,
) -> None:
    data = LARGE[:1_000_000]
    relaying.peers.objects[Digest.of(data)] = data
    request = replace(BLOB.by_digest(Digest.of(data)), size=len(data))
    contents = await asyncio.gather(*(relaying.pull.open(request) for _ in range(20)))
    assert await asyncio.gather(*map(read, contents)) == [data] * 20
    assert relaying.peers.asked == ["GET all"]


async def test_many_clients_cost_the_registry_one_request(relaying: PullingNode) -> None:
    relaying.upstream.objects[DIGEST] = DATA
    contents = await asyncio.gather(*(relaying.pull.open(BLOB) for _ in range(20)))
    assert await asyncio.gather(*map(read, contents)) == [DATA] * 20
    assert relaying.upstream.asked == ["GET all"]


async def test_a_small_object_is_shared_without_a_file(tmp_path: Path) -> None:
    async with node_with(FakeStore(), tmp_path, spool_bytes_max=0) as node:
        node.upstream.objects[DIGEST] = DATA
        contents = await asyncio.gather(*(node.pull.open(BLOB) for _ in range(5)))
        assert await asyncio.gather(*map(read, contents)) == [DATA] * 5
        assert [content.source for content in contents] == ["upstream", *["in_flight"] * 4]
        followed = await InFlight(node.transfers).open(BLOB)
        assert await read(followed) == DATA
    assert node.upstream.asked == ["GET all"]


async def deliver_wrong(node: PullingNode) -> tuple[Request, Digest]:
    """A peer sends wrong bytes of a large object, and leaves the index. The registry has the right ones."""
    digest = Digest.of(LARGE)
    node.peers.objects[digest] = b"x" + LARGE[1:]
    node.upstream.objects[digest] = LARGE
    assert await read(await node.pull.open(BLOB.by_digest(digest))) != LARGE
    node.peers.objects.clear()
    return BLOB.by_digest(digest), digest


async def test_a_retry_after_an_uncommitted_delivery_is_hashed_and_blames_no_peer(
    relaying: PullingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quarantine_module, "COMMIT_S", 0.0)
    request, digest = await deliver_wrong(relaying)
    bad = Holder(Target("peer", "1.1"), "", "")
    assert relaying.quarantine.trusted(digest, [bad]) == [bad]
    content = await relaying.pull.open(request)
    assert relaying.quarantine.trusted(digest, [bad]) == []
    assert (await read(content), content.origin) == (LARGE, "upstream")
    assert relaying.upstream.opened[-1].past_mirrors, "a cache may have the same wrong bytes"
    relaying.quarantine.heard(ContentAdded(digest))
    assert relaying.quarantine.trusted(digest, [bad]) == [bad], "only a wrong hash excludes a holder"


async def test_before_a_retry_the_relays_of_an_uncommitted_blob_are_asked_for_its_origins(
    relaying: PullingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quarantine_module, "COMMIT_S", 0.0)
    relaying.peers.forwarders, relaying.says = ["relay"], {"bob"}
    request, digest = await deliver_wrong(relaying)
    assert relaying.asked == []
    bob, pull = Holder(Target("bob", "1.1"), "", ""), relaying.pull
    contents = await asyncio.gather(pull.open(request), pull.open(request))
    assert relaying.quarantine.trusted(digest, [bob]) == []
    assert [await read(content) for content in contents] == [LARGE] * 2
    assert relaying.asked == [(REPOSITORY.registry, digest, {"relay"})]


async def test_parallel_ranges_are_one_delivery_in_whatever_order_they_end(
    relaying: PullingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quarantine_module, "COMMIT_S", 0.0)
    digest = Digest.of(LARGE)
    request = BLOB.by_digest(digest)
    relaying.peers.objects[digest] = b"x" + LARGE[1:]
    parts = [request.in_part(ByteRange.starting_at(start)) for start in (0, 4_000_000, 8_000_000)]
    contents = [await relaying.pull.open(part) for part in parts]
    await read(contents.pop())
    for content in contents:  # the client hangs up when it has its part
        async with aclosing(content.body.chunks()) as pieces:
            await anext(pieces)
        await content.body.aclose()
    assert relaying.quarantine.doubted(digest, from_start=True)


async def test_a_client_with_its_own_image_store_makes_no_peer_suspect(
    relaying: PullingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quarantine_module, "COMMIT_S", 0.0)
    digest = Digest.of(LARGE)
    request = replace(BLOB.by_digest(digest), all_or_nothing=True)
    relaying.peers.objects[digest] = LARGE
    holder = Holder(Target("peer", "1.1"), "", "")
    for asked in (request, request, BLOB.by_digest(digest)):
        assert await read(await relaying.pull.open(asked)) == LARGE
        assert relaying.quarantine.trusted(digest, [holder]) == [holder]


async def test_with_verify_always_no_client_gets_the_last_of_wrong_bytes(verifying: PullingNode) -> None:
    digest = Digest.of(LARGE)
    verifying.peers.objects[digest] = b"x" + LARGE[1:]
    content = await verifying.pull.open(BLOB.by_digest(digest))
    received = bytearray()

    async def receive() -> None:
        async for piece in content.body.chunks():
            async for chunk in read_chunk(piece):
                received.extend(chunk)

    with pytest.raises(CorruptError):
        await receive()
    await content.body.aclose()
    assert len(received) == len(LARGE) - HELD_BACK_BYTES
    assert verifying.quarantine.trusted(digest, [Holder(Target("peer", "1.1"), "", "")]) == []


async def test_with_verify_always_nodes_share_transfers_except_for_a_suspect_blob(verifying: PullingNode) -> None:
    doubted = Digest.of(LARGE)
    verifying.upstream.objects = {DIGEST: DATA, doubted: LARGE}
    verifying.quarantine.blame(doubted, ["ann", "bob"])
    for digest, leads in ((DIGEST, True), (doubted, False)):
        request = replace(BLOB.by_digest(digest), trace=RequestTrace())
        await read(await verifying.pull.open(request))
        assert (StepKind.LED in [step.what for step in request.trace.steps]) == leads


async def test_with_verify_always_a_range_is_served_from_an_object_that_is_hashed_whole(verifying: PullingNode) -> None:
    verifying.upstream.objects[Digest.of(LARGE)] = LARGE
    request = BLOB.by_digest(Digest.of(LARGE)).in_part(ByteRange.starting_at(9_000_000))
    assert await read(await verifying.pull.open(request)) == LARGE[9_000_000:]
    assert verifying.upstream.asked == ["GET all"]


@pytest.mark.parametrize(
    ("client", "holds", "is_early"),
    [("containerd/2.1.9", False, True), ("containerd/2.1.9", True, False), ("crane", False, False)],
)
async def test_the_small_objects_of_a_manifest_are_fetched_ahead_for_a_runtime_that_lacks_them(
    relaying: PullingNode, client: str, holds: bool, is_early: bool
) -> None:
    config = {"mediaType": OCTET_STREAM, "digest": str(DIGEST), "size": len(DATA)}
    manifest = json.dumps({"mediaType": OCI_MANIFEST, "config": config, "layers": []}).encode()

    class Registry(FakeRegistry):
        async def open(self, request: Request) -> Content:
            content = await super().open(request)
            return replace(content, descriptor=replace(content.descriptor, media_type=OCI_MANIFEST))

    relaying.upstream = Registry(objects={DIGEST: DATA, Digest.of(manifest): manifest}, first_byte_s=0.0)
    pull = relaying.pull
    if holds:
        relaying.advertise(DIGEST)
    request = Request(REPOSITORY, Kind.MANIFEST, Digest.of(manifest), user_agent=client)
    assert await read(await pull.open(request)) == manifest
    await (until(lambda: len(relaying.upstream.asked) > 1) if is_early else asyncio.sleep(0.05))
    assert len(relaying.upstream.asked) == 1 + is_early
    content = await pull.open(replace(BLOB, user_agent=client))
    assert (content.source, await read(content), len(relaying.upstream.asked)) == ("upstream", DATA, 2)
