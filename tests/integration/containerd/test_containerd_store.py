"""The containerd store on a real containerd: which changes it reports, also after containerd's restarts."""

import asyncio
import hashlib
import os
import time
from contextlib import aclosing, asynccontextmanager
from typing import TYPE_CHECKING

import pytest

from mirror.core.content.source import Request, read_all
from mirror.core.disk import DiskGuard
from mirror.core.errors import NotFoundError
from mirror.core.oci import Digest, Kind, Repository, Tag
from mirror.stores import ContentAdded, ContentRemoved, StoreEvent, TagRemoved, TagSet
from mirror.stores.containerd import ContainerdSettings, ContainerdStore
from mirror.stores.containerd.client import Containerd
from tests.integration.agents import READY_TIMEOUT_S
from tests.waiting import PATIENCE_S, until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from tests.lab import Lab, Node

NEVER_S = 3600.0
"""The interval of the store's periodic listings in these tests, so that only an event can report a change."""

APP = Repository("registry.test", "lib/app")
V1 = Tag("v1")


class Watcher:
    """All events of a store, with the time of each."""

    def __init__(self, store: ContainerdStore) -> None:
        self.store = store
        self.events: list[StoreEvent] = []
        self.times: list[float] = []
        self.listed = asyncio.Event()
        self._told = asyncio.Condition()

    async def follow(self) -> None:
        """Listen until cancelled."""
        async for batch in self.store.watch():
            async with self._told:
                self.events += batch
                self.times += [time.monotonic()] * len(batch)
                self._told.notify_all()
            self.listed.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the events make `condition` true. Raises `TimeoutError`."""
        async with asyncio.timeout(PATIENCE_S), self._told:
            await self._told.wait_for(condition)

    @property
    def content(self) -> set[Digest]:
        """The store's content according to its events. Each object must be added once and removed once."""
        content: set[Digest] = set()
        for event in self.events:
            if isinstance(event, ContentAdded):
                assert event.digest not in content
                content.add(event.digest)
            elif isinstance(event, ContentRemoved):
                content.remove(event.digest)
        return content

    @property
    def tags(self) -> dict[tuple[Repository, Tag], Digest]:
        """Which tags the store knows, going by its events alone."""
        tags: dict[tuple[Repository, Tag], Digest] = {}
        for event in self.events:
            if isinstance(event, TagSet):
                tags[event.repository, event.tag] = event.digest
            elif isinstance(event, TagRemoved):
                del tags[event.repository, event.tag]
        return tags

    def time_of(self, event: StoreEvent) -> float:
        """When an event arrived, in monotonic seconds."""
        return self.times[self.events.index(event)]


@asynccontextmanager
async def watching(node: Node, *namespaces: str) -> AsyncIterator[Watcher]:
    """A store on a node's containerd, watched in the background. If containerd runs, the listing has arrived."""
    settings = ContainerdSettings(node.socket, namespaces or ("k8s.io",), reconcile_interval_s=NEVER_S)
    watcher = Watcher(ContainerdStore(settings, guard=DiskGuard()))
    async with asyncio.TaskGroup() as tasks:
        following = tasks.create_task(watcher.follow())
        if node.containerd.running:
            await asyncio.wait_for(watcher.listed.wait(), READY_TIMEOUT_S)
        yield watcher
        following.cancel()


async def test_layers_are_reported_before_the_image_and_their_bytes_are_served(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[1_000, 50_000_000])
    (node,) = await lab.add_nodes(1)
    async with watching(node) as watcher:
        await node.pull(image.name, via="ctr")
        await watcher.until(lambda: watcher.content == image.objects() and bool(watcher.tags))
        assert watcher.tags == {(APP, V1): image.root.digest}
        tagged = next(event for event in watcher.events if isinstance(event, TagSet))
        for layer in image.layers():
            assert watcher.time_of(ContentAdded(layer)) < watcher.time_of(tagged)

        by_tag = await watcher.store.resolve(Request(APP, Kind.MANIFEST, V1))
        assert by_tag == image.root
        for layer, size in image.layers().items():
            content = await watcher.store.open(Request(APP, Kind.BLOB, layer))
            assert content.descriptor.size == size
            assert hashlib.sha256(await read_all(content.body, size)).hexdigest() == layer.hex


async def test_every_object_of_a_parallel_download_is_reported(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[5_000_000] * 6)
    (node,) = await lab.add_nodes(1)
    async with watching(node) as watcher:
        await node.pull(image.name, via="cri")
        await watcher.until(lambda: watcher.content == image.objects())


async def test_a_removed_image_is_reported_after_its_collection(lab: Lab) -> None:
    registry = await lab.add_registry()
    first = await registry.publish("lib/app:v1", layer_bytes=[100_000, 200_000])
    second = await registry.publish("lib/other:v1", layer_bytes=[300_000])
    (node,) = await lab.add_nodes(1)
    await node.pull(first.name)
    await node.pull(second.name)
    async with watching(node) as watcher:
        await watcher.until(lambda: watcher.content == first.objects() | second.objects())
        await node.remove(first.name)
        assert node.content() == second.objects()
        await watcher.until(lambda: (APP, V1) not in watcher.tags)
        await watcher.until(lambda: watcher.content == second.objects())


async def test_the_deletion_of_a_single_object_is_reported(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[100_000, 200_000])
    (node,) = await lab.add_nodes(1)
    await node.pull(image.name)
    async with watching(node) as watcher:
        await watcher.until(lambda: watcher.content == image.objects())
        layer = next(iter(image.layers()))
        await node.ctr("content", "rm", str(layer))
        await node.collect_garbage()  # only that deletes the file
        await watcher.until(lambda: watcher.content == image.objects() - {layer})


async def test_the_watch_continues_after_containerd_restarts(lab: Lab) -> None:
    registry = await lab.add_registry()
    first = await registry.publish("lib/app:v1")
    second = await registry.publish("lib/app:v2")
    (node,) = await lab.add_nodes(1)
    await node.pull(first.name)
    async with watching(node) as watcher:
        await watcher.until(lambda: watcher.content == first.objects() and bool(watcher.tags))
        await node.containerd.stop()
        told = len(watcher.events)
        layer, size = next(iter(first.layers().items()))
        content = await watcher.store.open(Request(APP, Kind.BLOB, layer))
        assert len(await read_all(content.body, size)) == size
        await asyncio.sleep(0.5)
        assert watcher.events[told:] == []

        await node.start()
        await node.pull(second.name)
        await watcher.until(lambda: watcher.content == first.objects() | second.objects())
        await watcher.until(lambda: len(watcher.tags) == 2)
        await node.remove(second.name)
        await watcher.until(lambda: len(watcher.tags) == 1)


async def test_a_containerd_that_starts_after_the_agent_is_found(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1")
    (node,) = await lab.add_nodes(1)
    await node.containerd.stop()
    async with watching(node) as watcher:
        await asyncio.sleep(0.3)
        assert watcher.events == []
        await node.start()
        await node.pull(image.name)
        await watcher.until(lambda: watcher.content == image.objects() and bool(watcher.tags))


async def test_content_is_reported_while_containerd_hangs(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1")
    (node,) = await lab.add_nodes(1)
    await node.pull(image.name)
    async with watching(node) as watcher:
        await watcher.until(lambda: watcher.content == image.objects())
        node.containerd.pause()
        manifest = await watcher.store.open(Request(APP, Kind.MANIFEST, V1))
        assert manifest.descriptor == image.root
        node.containerd.resume()


async def test_a_tag_in_two_namespaces_is_removed_when_both_have_lost_it(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1")
    (node,) = await lab.add_nodes(1)
    async with watching(node, "k8s.io", "other") as watcher:
        for namespace in ("k8s.io", "other", "hidden"):
            await node.ctr(
                *("images", "pull", "--hosts-dir", str(node.certs_d), image.name), containerd_namespace=namespace
            )
        await watcher.until(lambda: watcher.tags == {(APP, V1): image.root.digest})
        await node.ctr("images", "rm", image.name, containerd_namespace="k8s.io")
        await asyncio.sleep(0.5)
        assert watcher.tags == {(APP, V1): image.root.digest}
        await node.ctr("images", "rm", image.name, containerd_namespace="other")
        await watcher.until(lambda: watcher.tags == {})
        assert {event.digest for event in watcher.events if isinstance(event, TagSet)} == {image.root.digest}


async def test_a_moved_tag_is_reported(lab: Lab) -> None:
    registry = await lab.add_registry()
    old = await registry.publish("lib/app:v1", layer_bytes=[1_000])
    (node,) = await lab.add_nodes(1)
    async with watching(node) as watcher:
        await node.pull(old.name, via="ctr")
        await watcher.until(lambda: watcher.tags == {(APP, V1): old.root.digest})
        new = await registry.publish("lib/app:v1", layer_bytes=[2_000])
        await node.pull(new.name, via="ctr")
        await watcher.until(lambda: watcher.tags == {(APP, V1): new.root.digest})


async def test_layers_discarded_after_unpacking_are_reported_as_removed(lab: Lab) -> None:
    """`discard_unpacked_layers`, as some distributions of Kubernetes set it."""
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[100_000, 200_000])
    (node,) = await lab.add_nodes(1)
    # The store watches a new directory only after a moment, in which a layer could come and go.
    (node.content_dir / "blobs" / "sha256").mkdir(parents=True, exist_ok=True)
    node.configure(discard_unpacked_layers=True)
    await node.containerd.restart()
    await node.ready()
    async with watching(node) as watcher:
        await node.pull(image.name)
        await node.collect_garbage()
        await watcher.until(lambda: watcher.content == image.objects() - set(image.layers()))
        assert all(ContentAdded(layer) in watcher.events for layer in image.layers())


async def test_a_layer_that_was_truncated_before_the_agents_start_is_not_served(lab: Lab) -> None:
    """Its size is known from containerd's own records alone."""
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[100_000, 200_000])
    (node,) = await lab.add_nodes(1)
    await node.pull(image.name, via="ctr")
    spoilt, whole = image.layers()
    async with watching(node) as watcher:
        await watcher.until(lambda: watcher.content == image.objects() and bool(watcher.tags))
        directory = watcher.store._content._path
        os.truncate(directory / "blobs" / spoilt.algorithm / spoilt.hex, 1000)
        with pytest.raises(NotFoundError):
            await watcher.store.open(Request(APP, Kind.BLOB, spoilt))
        content = await watcher.store.open(Request(APP, Kind.BLOB, whole))
        await content.body.aclose()
        await watcher.until(lambda: watcher.content == image.objects() - {spoilt})


async def test_an_event_costs_one_record_and_no_listing(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[1_000])
    (node,) = await lab.add_nodes(1)
    await node.pull(image.name, via="ctr")
    listings, images = [], Containerd.images

    async def counted(containerd: Containerd, namespace: str) -> object:
        listings.append(namespace)
        return await images(containerd, namespace)

    async def is_subscribed() -> bool:
        return len(listings) == 2

    monkeypatch.setattr(Containerd, "images", counted)
    async with watching(node) as watcher:
        await until(is_subscribed)
        await node.ctr("images", "tag", image.name, f"{APP}:v2")
        await node.ctr("images", "remove", image.name)
        await watcher.until(lambda: watcher.tags == {(APP, Tag("v2")): image.root.digest})
    assert len(listings) == 2


async def test_notes_can_be_written_as_soon_as_an_object_is_reported(lab: Lab) -> None:
    """containerd moves the file into place before its database has the object."""
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[1_000] * 20)
    (node,) = await lab.add_nodes(1)
    store = ContainerdStore(ContainerdSettings(node.socket, ("unused", "k8s.io")), guard=DiskGuard())
    async with asyncio.timeout(60), aclosing(store.watch()) as batches, asyncio.TaskGroup() as tasks:
        await anext(batches)
        tasks.create_task(node.pull(image.name, via="ctr"))
        writes = []
        while len(writes) < len(image.objects()):
            added = [each.digest for each in await anext(batches) if isinstance(each, ContentAdded)]
            writes += [tasks.create_task(store.write_notes({each: ["one", "two"]})) for each in added]
    assert {each for write in writes for each in write.result()} == image.objects()

    first, second, *others = image.objects()
    assert await store.write_notes({first: ["three"], second: [], Digest.of(b"absent"): ["four"]}) == [first, second]
    assert await store.read_notes() == {first: ["three"]} | {each: ["one", "two"] for each in others}
    assert "io.skvaller" not in await node.ctr("content", "list", f'digest=="{second}"')
