"""When a node reads and publishes its links, and what it does at its limit. Time is simulated."""

import asyncio
import json
import tracemalloc
from unittest.mock import Mock

import pytest

from gossip import Config
from mirror.core.errors import UnavailableError
from mirror.core.oci import SMALL_BYTES_MAX, Digest, Repository, Tag
from mirror.p2p.cluster import links as module
from mirror.p2p.cluster.keys import LINK, repository_id
from mirror.p2p.cluster.links import GATHER_S, OBJECT_ID_BYTES, PAUSE_S, Links
from mirror.stores import ContentRemoved, TagSet
from tests.support.fake_edges import FakeGossip, MemoryStore

pytestmark = pytest.mark.simulated_time

APP, OTHER = Repository("corp.test", "red/app"), Repository("corp.test", "blue/app")
SOON_S = 3 * GATHER_S
LATER_S = 2 * PAUSE_S


class Holder:
    """A node whose images list only themselves, and another member's view of it."""

    def __init__(self):
        members = []
        self.store = MemoryStore()
        self.store.blob_file = None
        self.store.record_origins = self.reads = Mock(wraps=self.store.record_origins)
        self.node = FakeGossip(Config("holder"), members)
        self.links = Links(self.node, self.store, lambda *_: True)
        self.seen = Links(FakeGossip(Config("other"), members), MemoryStore(), lambda *_: True)

    def remove(self, digest):
        del self.store.objects[digest], self.store.came_from[digest]
        self.links.heard(ContentRemoved(digest))


@pytest.fixture
async def holder(monkeypatch):
    monkeypatch.setattr(module, "in_thread", lambda work, *arguments: asyncio.sleep(0, work(*arguments)))
    monkeypatch.setattr(module, "objects_of", lambda root, _: [root])
    holder = Holder()
    task = asyncio.create_task(holder.links.run())
    yield holder
    assert not task.done()
    task.cancel()
    await asyncio.wait([task])


@pytest.mark.parametrize("is_new", [False, True])
async def test_an_origin_that_a_request_finds_in_the_store_is_published(holder, is_new):
    digest = holder.store.put(APP, b"layer")
    await asyncio.sleep(LATER_S)
    holder.store.came_from[digest].add(OTHER if is_new else APP)
    await holder.links.read_again(digest)
    await asyncio.sleep(LATER_S)
    assert (holder.seen.has(OTHER, digest), holder.reads.call_count) == (is_new, 1 + is_new)


async def test_an_object_is_read_only_after_containerd_has_had_time_to_label_it(holder):
    digest = holder.store.put(APP, b"layer")
    await asyncio.sleep(GATHER_S / 2)
    holder.store.came_from[digest].add(OTHER)
    await asyncio.sleep(GATHER_S)
    assert holder.seen.has(OTHER, digest)


async def test_objects_are_published_with_pauses_that_only_an_image_ends_early(holder):
    holder.store.put(APP, b"first")
    await asyncio.sleep(SOON_S)
    second = holder.store.put(APP, b"second")
    await asyncio.sleep(SOON_S)
    assert not holder.seen.has(APP, second)
    holder.store.origin_changes.add_image(OTHER, second)
    await asyncio.sleep(SOON_S)
    assert holder.seen.has(OTHER, second)
    assert holder.links.images == {OTHER: {second: None}}


async def test_a_listing_that_arrives_in_steps_is_read_in_one_update(holder):
    for step in range(5):
        digests = [holder.store.put(APP, b"%d %d" % (step, number)) for number in range(module.BURST_CHANGES)]
        await asyncio.sleep(0.9 * GATHER_S)
    await asyncio.sleep(SOON_S)
    assert holder.seen.has(APP, digests[-1])
    assert holder.reads.call_count == 1


async def test_an_idle_pause_does_not_poll(holder, monkeypatch):
    holder.store.put(APP, b"layer")
    await asyncio.sleep(SOON_S)
    sleep = asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", slept := Mock(wraps=sleep))
    await sleep(LATER_S)
    assert not slept.called


async def test_an_image_whose_links_cannot_be_recorded_is_tried_again_after_a_pause(holder):
    digest = holder.store.put(APP, b"manifest")
    holder.store.origin_changes.add_image(OTHER, digest)
    holder.reads.side_effect = UnavailableError
    await asyncio.sleep(PAUSE_S)
    assert holder.reads.call_count == 1
    holder.reads.side_effect = None
    await asyncio.sleep(LATER_S)
    assert holder.seen.has(OTHER, digest)


async def test_a_repository_is_known_from_its_tag_until_its_last_object_is_gone(holder):
    digest = holder.store.put(APP, b"manifest")
    holder.links.heard(TagSet(APP, Tag("v1"), digest, 0))
    await asyncio.sleep(LATER_S)
    assert holder.links.images == {APP: {digest: None}}
    holder.store.origin_changes.add_image(APP, digest)
    await asyncio.sleep(LATER_S)
    holder.remove(digest)
    await asyncio.sleep(LATER_S)
    assert not holder.seen.is_held(repository_id(APP))
    links = holder.links
    assert not any([links.images, links._objects, links._origins, links._changed]), "nothing stays in memory"


async def test_a_repository_beyond_the_limit_is_advertised_once_there_is_room(holder, monkeypatch):
    monkeypatch.setattr(module, "LINK_KEYS_MAX", 1)
    first = holder.store.put(APP, b"first")
    await asyncio.sleep(LATER_S)
    second = holder.store.put(OTHER, b"second")
    await asyncio.sleep(LATER_S)
    assert (holder.links.has(OTHER, second), holder.seen.has(OTHER, second)) == (True, False)
    holder.remove(first)
    await asyncio.sleep(LATER_S)
    holder.store.put(OTHER, b"third")
    await asyncio.sleep(LATER_S)
    assert holder.seen.has(OTHER, second)


async def test_a_digest_across_the_border_of_two_objects_is_not_linked(holder):
    wanted = Digest.of(b"private")
    half = bytes(OBJECT_ID_BYTES // 2)
    holder.node.add(LINK + repository_id(APP) + half + bytes.fromhex(wanted.hex)[:OBJECT_ID_BYTES] + half)
    assert not holder.seen.has(APP, wanted)


async def test_a_link_takes_less_than_a_hundred_bytes(holder):
    origins = {Repository("corp.test", f"app{number}"): range(100 * number, 100 * number + 100) for number in range(20)}
    recorded = {Digest.of(b"%d" % each): repository for repository, numbers in origins.items() for each in numbers}
    holder.store.record_origins = lambda listed: asyncio.sleep(
        0, {each: frozenset({recorded[each]}) for each in listed}
    )
    holder.node.add = lambda _key: None
    tracemalloc.start()
    try:
        await holder.links._update([], list(recorded))
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert all(holder.links.has(repository, digest) for digest, repository in recorded.items())
    assert size < 100 * len(recorded)


async def test_other_tasks_run_while_many_objects_and_repositories_are_published(holder, monkeypatch):
    monkeypatch.setattr(module, "STEP_OBJECTS", 3)
    stored = {Repository("corp.test", f"app{number}"): b"%d" % number for number in range(4)}
    digests = {repository: holder.store.put(repository, data) for repository, data in stored.items()}
    update = asyncio.create_task(holder.links._update(*holder.store.origin_changes.take()))
    steps = set()
    while not update.done():
        read = sum(bool(holder.links.here(each)) for each in digests.values())
        steps.add((read, sum(holder.seen.has(*each) for each in digests.items())))
        await asyncio.sleep(0)
    assert steps == {(0, 0), (3, 0), (4, 1), (4, 2), (4, 3), (4, 4)}


async def test_a_pinned_image_without_a_name_is_found_without_reading_every_object(holder, monkeypatch, tmp_path):
    monkeypatch.setattr(module, "SEARCHED_MAX", 4)
    pinned = json.dumps({"config": {"digest": str(Digest.of(b"{}")), "size": 2}, "layers": []}).encode()
    stored = {
        APP: [pinned + SMALL_BYTES_MAX * b" ", b"{}", pinned, b"after the manifest"],
        OTHER: [b"of a named image"],
        Repository("corp.test", "only/layers"): [bytes([number]) for number in range(10)],
    }
    for repository, objects in stored.items():
        for data in objects:
            (tmp_path / holder.store.put(repository, data).hex).write_bytes(data)
    named = Digest.of(stored[OTHER][0])
    holder.links.heard(TagSet(OTHER, Tag("v1"), named, 0))
    holder.store.blob_file = Mock(side_effect=lambda digest: tmp_path / digest.hex)
    listed = asyncio.Event()
    listed.set()
    await holder.links.note_unnamed_images(listed)
    assert holder.links.images == {APP: {Digest.of(pinned): None}, OTHER: {named: None}}
    assert holder.store.blob_file.call_count == 3 + 4


@pytest.fixture
def search(holder, monkeypatch):
    """Stands in for the search of a manifest, and finds a repository's first object."""
    monkeypatch.setattr(module, "find_manifest", search := Mock(side_effect=lambda objects, _: objects[0]))
    holder.listed = asyncio.Event()
    return search


@pytest.mark.usefixtures("search")
async def test_the_search_for_pinned_images_waits_until_the_store_is_listed_and_its_origins_are_read(holder):
    holder.reads.side_effect = lambda listed: asyncio.sleep(LATER_S, dict.fromkeys(listed, frozenset({APP})))
    task = asyncio.create_task(holder.links.note_unnamed_images(holder.listed))
    await asyncio.sleep(LATER_S)
    pinned = holder.store.put(APP, b"manifest")
    holder.listed.set()
    await task
    assert holder.links.images == {APP: {pinned: None}}


@pytest.mark.usefixtures("search")
async def test_a_pinned_image_that_is_removed_during_the_search_is_not_noted(holder, monkeypatch):
    pinned = holder.store.put(APP, b"manifest")
    await asyncio.sleep(LATER_S)
    monkeypatch.setattr(module, "in_thread", lambda work, *arguments: asyncio.sleep(LATER_S, work(*arguments)))
    holder.listed.set()
    asyncio.get_running_loop().call_soon(holder.remove, pinned)
    await holder.links.note_unnamed_images(holder.listed)
    assert not holder.links.images


async def test_other_tasks_run_while_the_objects_of_pinned_images_are_collected(holder, search, monkeypatch):
    holder.store.put(APP, b"manifest")
    await asyncio.sleep(LATER_S)
    monkeypatch.setattr(module, "STEP_OBJECTS", 1)
    holder.listed.set()
    task = asyncio.create_task(holder.links.note_unnamed_images(holder.listed))
    await asyncio.sleep(0)
    assert not search.called
    await task
    assert search.called


async def test_only_the_latest_images_of_a_repository_are_remembered(holder, monkeypatch):
    monkeypatch.setattr(module, "IMAGES_MAX", 2)
    first, second, third = (Digest.of(b"%d" % number) for number in range(3))
    for root in first, second, first, third:
        holder.links.note_image(APP, root)
    assert list(holder.links.images[APP]) == [first, third]


async def test_a_removed_manifest_is_forgotten_unless_it_is_the_last_one_for_the_remaining_layers(holder):
    holder.store.put(APP, b"layer")
    first, last = roots = [holder.store.put(APP, data) for data in (b"first", b"last")]
    for root in roots:
        holder.links.note_image(APP, root)
    await asyncio.sleep(LATER_S)
    for root in first, last:
        holder.remove(root)
        await asyncio.sleep(LATER_S)
        assert holder.links.images == {APP: {last: None}}


@pytest.mark.parametrize("is_confirmed", [False, True])
async def test_an_image_from_another_port_ends_only_an_origin_that_no_image_has_confirmed(holder, is_confirmed):
    with_port = Repository("corp.test:5000", APP.name)
    changes = holder.store.origin_changes
    digest = holder.store.put(APP, b"manifest")
    if is_confirmed:
        changes.add_image(APP, digest)
    await asyncio.sleep(LATER_S)
    changes.add_object(digest)
    await asyncio.sleep(LATER_S)
    holder.store.came_from[digest].clear()  # the pull's label makes containerd's record unclear
    changes.add_image(with_port, digest)
    await asyncio.sleep(LATER_S)
    assert (holder.seen.has(APP, digest), holder.seen.has(with_port, digest)) == (is_confirmed, True)
