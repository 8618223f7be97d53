"""Links follow the store's events, reach all members, and take few keys."""

import asyncio
import json
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest

from gossip import Config, Node
from mirror.core.content.source import Request
from mirror.core.disk import DiskGuard
from mirror.core.errors import UnavailableError
from mirror.core.oci import OCI_INDEX, OCI_MANIFEST, Digest, Kind, Repository, Tag
from mirror.p2p.cluster.links import OBJECTS_PER_KEY_MAX, Links
from mirror.stores import ContentRemoved, layout_files
from mirror.stores.oci_layout import OciLayout
from tests.support.fake_edges import FakeGossip, MemoryStore
from tests.waiting import until

APP, OTHER = Repository("corp.test", "red/app"), Repository("corp.test", "blue/app")


@asynccontextmanager
async def following(store):
    """Yield the links of a node with this store, and those of another member."""
    members = []
    links = Links(FakeGossip(Config("holder"), members), store, lambda *_: True)
    task = asyncio.create_task(links.run())
    try:
        yield links, Links(FakeGossip(Config("other"), members), MemoryStore(), lambda *_: True)
    finally:
        task.cancel()
        await asyncio.wait([task])


def keys_of(links: Links) -> set[bytes]:
    return {key for group in Node.groups(links._node) for key in links._node.keys_in_group(group)}


async def put(store: OciLayout, repository: Repository, data: bytes) -> Digest:
    ingest = await store.ingest(Request(repository, Kind.BLOB, Digest.of(data)), len(data))
    await ingest.write([data])
    assert await ingest.commit()
    return Digest.of(data)


@pytest.mark.simulated_time
async def test_many_objects_take_few_keys_and_a_change_replaces_one():
    store = MemoryStore()
    async with following(store) as (links, other):
        digests = [store.put(APP, b"%d" % number) for number in range(2000)]
        await asyncio.sleep(5)
        before = keys_of(links)
        assert len(before) <= 2 * len(digests) / OBJECTS_PER_KEY_MAX + 8
        assert all(other.has(APP, each) and not other.has(OTHER, each) for each in digests)
        del store.objects[digests[0]], store.came_from[digests[0]]
        links.heard(ContentRemoved(digests[0]))
        await asyncio.sleep(5)
        assert not other.has(APP, digests[0])
        assert len(keys_of(links) - before) == 1


@pytest.mark.simulated_time
async def test_an_idle_store_is_not_read_and_an_unreadable_one_is_read_again():
    store, reads = MemoryStore(), []
    read = store.record_origins

    async def fail_once(listed):
        reads.append(listed)
        if len(reads) == 1:
            raise UnavailableError("the runtime is down")
        return await read(listed)

    store.record_origins = fail_once
    async with following(store) as (_, other):
        digest = store.put(APP, b"a layer")
        await asyncio.sleep(3600)
        assert (other.has(APP, digest), len(reads)) == (True, 2)


@pytest.mark.simulated_time
async def test_while_the_runtime_is_down_no_update_is_repeated():
    store = MemoryStore()
    down = UnavailableError("the runtime is down")
    store.origins = AsyncMock(side_effect=down)
    store.record_origins = update = AsyncMock(side_effect=down)
    async with following(store) as (_, other):
        digest = store.put(APP, b"a layer")
        await asyncio.sleep(600)
        assert update.call_count == 1
        del store.origins, store.record_origins
        await asyncio.sleep(5)
        assert other.has(APP, digest)


@pytest.mark.parametrize("has_attributes", [True, False])
async def test_a_layout_links_what_an_import_lists_but_not_what_a_pulled_manifest_does(
    tmp_path, monkeypatch, has_attributes
):
    if not has_attributes:
        monkeypatch.setattr(layout_files, "record_origins", lambda *_: False)
    store = OciLayout(tmp_path, 10**6, guard=DiskGuard())
    layer, absent = await put(store, APP, b"a private layer"), Digest.of(b"a layer that the node lacks")
    listed = [{"digest": str(each), "size": 15} for each in (layer, absent)]
    manifest = json.dumps({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "layers": listed}).encode()
    async with following(store) as (_, other):
        root = await put(store, OTHER, manifest)
        await store.remember(Request(OTHER, Kind.MANIFEST, Tag("v1")), root)
        await until(lambda: other.has(OTHER, root) and other.has(APP, layer))
        assert not other.has(OTHER, layer)
        store.origin_changes.add_image(OTHER, root)
        await until(lambda: other.has(OTHER, layer))
        assert not other.has(OTHER, absent)


async def test_an_image_links_its_attestations_which_docker_pulls_with_it(tmp_path):
    store = OciLayout(tmp_path, 10**6, guard=DiskGuard())
    objects, entries = [], []
    for system, architecture in ("linux", "amd64"), ("unknown", "unknown"):
        layer = await put(store, APP, system.encode())
        manifest = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "layers": [{"digest": str(layer), "size": 5}]}
        objects += layer, await put(store, APP, json.dumps(manifest).encode())
        platform = {"os": system, "architecture": architecture}
        entries.append({"mediaType": OCI_MANIFEST, "digest": str(objects[-1]), "size": 1, "platform": platform})
    index = json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).encode()
    async with following(store) as (_, other):
        store.origin_changes.add_image(OTHER, await put(store, OTHER, index))
        await until(lambda: other.has(OTHER, objects[0]))
        assert [other.has(OTHER, each) for each in objects] == [True] * 4
