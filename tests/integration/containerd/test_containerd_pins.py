"""Pinning on a real containerd that throws layers away once they are unpacked (`discard_unpacked_layers`)."""

import asyncio
import logging
import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import pytest

from mirror.core.disk import DiskGuard
from mirror.core.oci import Digest
from mirror.stores import ContentAdded, ContentRemoved
from mirror.stores.containerd import ContainerdSettings, ContainerdStore, connection, discards, pin_lease, pin_space
from mirror.stores.containerd.connection import connect
from mirror.stores.containerd.pin_lease import LEASE
from tests.integration.containerd.pinning import add_discarding_node, leased, start_as_after_a_pull
from tests.lab.process import run
from tests.waiting import PATIENCE_S, until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from tests.lab import Lab, Node

PLENTY = 10**9


@pytest.fixture(autouse=True)
def _free_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the fill level of the machine's disk from releasing pins."""
    monkeypatch.setattr("mirror.core.disk_levels.PINS_FREE_SHARE", 0)
    monkeypatch.setattr("mirror.core.disk_levels.NEWEST", 1)


@asynccontextmanager
async def running(node: Node, pin_bytes_max: int, *namespaces: str) -> AsyncIterator[set[Digest]]:
    """Run a store on a node's containerd, and yield the set of content that it reports, kept up to date."""
    store = ContainerdStore(
        ContainerdSettings(node.socket, namespaces or ("k8s.io",), pin_bytes_max=pin_bytes_max), guard=DiskGuard()
    )
    told: set[Digest] = set()
    started = asyncio.Event()

    async def follow() -> None:
        async for batch in store.watch():
            for event in batch:
                if isinstance(event, ContentAdded):
                    told.add(event.digest)
                elif isinstance(event, ContentRemoved):
                    told.remove(event.digest)
            started.set()

    async with asyncio.TaskGroup() as tasks:
        following = tasks.create_task(follow())
        if node.containerd.running:
            await asyncio.wait_for(started.wait(), PATIENCE_S)
            async with asyncio.timeout(PATIENCE_S):
                while pin_bytes_max and await leased(node) is None:
                    await asyncio.sleep(0.02)
        yield told
        following.cancel()


async def collected(node: Node, condition: Callable[[], bool]) -> None:
    """Have containerd collect its garbage until `condition` is true. Raises `TimeoutError`."""
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            await node.collect_garbage()


async def until_leased(node: Node, wanted: set[Digest], namespace: str = "k8s.io") -> None:
    """Wait until the agent's lease holds exactly this. Raises `TimeoutError`."""
    async with asyncio.timeout(PATIENCE_S):
        while await leased(node, namespace) != wanted:
            await asyncio.sleep(0.02)


async def test_pinned_layers_stay_and_are_reported_although_containerd_discards_them(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[1_000, 100_000, 5_000_000])
    node = await add_discarding_node(lab)
    async with running(node, PLENTY) as told:
        await node.pull(image.name)
        await until_leased(node, image.objects())
        await node.collect_garbage()
        assert node.content() == image.objects()
        assert told == image.objects()


async def test_content_from_before_the_agents_start_is_not_pinned(lab: Lab) -> None:
    registry = await lab.add_registry()
    before = await registry.publish("lib/before:v1")
    after = await registry.publish("lib/after:v1")
    (node,) = await lab.add_nodes(1)
    await node.pull(before.name)
    async with running(node, PLENTY):
        await node.pull(after.name)
        await until_leased(node, after.objects())


async def test_over_the_limit_the_oldest_pins_are_released_and_deleted(lab: Lab) -> None:
    registry = await lab.add_registry()
    old = await registry.publish("lib/old:v1", layer_bytes=[3_000_000])
    new = await registry.publish("lib/new:v1", layer_bytes=[3_000_000])
    node = await add_discarding_node(lab)
    async with running(node, 4_000_000) as told:
        await node.pull(old.name)
        await until_leased(node, old.objects())
        await node.collect_garbage()
        assert node.content() == old.objects()
        await node.pull(new.name)
        async with asyncio.timeout(PATIENCE_S):
            while (await leased(node) or set()) & set(old.layers()):
                await asyncio.sleep(0.02)
        await node.collect_garbage()
        assert node.content() == (old.objects() - set(old.layers())) | new.objects()
        await collected(node, lambda: told == node.content())


async def test_the_oldest_are_released_and_deleted_before_the_disk_is_full(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mirror.core.disk_levels.PINS_FREE_SHARE", 0.2)
    monkeypatch.setattr(pin_space, "SPACE_INTERVAL_S", 0.2)
    registry = await lab.add_registry()
    old = await registry.publish("lib/old:v1", layer_bytes=[6_000_000])
    new = await registry.publish("lib/new:v1", layer_bytes=[6_000_000])
    node = await add_discarding_node(lab)
    node.content_dir.mkdir(exist_ok=True)
    await node.containerd.stop()
    await run("mount", "-t", "tmpfs", "-o", "size=40m", "tmpfs", node.content_dir)
    await start_as_after_a_pull(node)
    async with running(node, PLENTY):
        await node.pull(old.name)
        await node.pull(new.name)
        await until_leased(node, old.objects() | new.objects())
        await node.collect_garbage()
        assert node.content() == old.objects() | new.objects()

        (node.content_dir / "something else").write_bytes(bytes(22_000_000))
        async with asyncio.timeout(PATIENCE_S):
            while set(old.layers()) & node.content():  # the agent has to start the garbage collection
                await asyncio.sleep(0.05)
        await asyncio.sleep(0.5)
        assert set(new.layers()) <= node.content()


async def test_a_layer_that_is_larger_than_the_limit_releases_no_other(lab: Lab) -> None:
    registry = await lab.add_registry()
    small = await registry.publish("lib/small:v1", layer_bytes=[300_000])
    large = await registry.publish("lib/large:v1", layer_bytes=[3_000_000])
    node = await add_discarding_node(lab)
    async with running(node, 1_000_000):
        await node.pull(small.name)
        await node.pull(large.name)
        kept = small.objects() | (large.objects() - set(large.layers()))
        await until_leased(node, kept)
        await node.collect_garbage()
        assert node.content() == kept


async def test_an_agent_that_restarts_counts_what_it_pinned_and_forgets_what_is_gone(lab: Lab) -> None:
    registry = await lab.add_registry()
    images = [await registry.publish(f"lib/app:v{number}", layer_bytes=[3_000_000]) for number in range(3)]
    first, second, third = ({*image.layers()} for image in images)
    node = await add_discarding_node(lab)
    async with running(node, PLENTY):
        for image in images:
            await node.pull(image.name)
        await until_leased(node, set().union(*(image.objects() for image in images)))
    await node.ctr("content", "rm", *(str(layer) for layer in second))
    await node.collect_garbage()
    assert first | third <= node.content()

    async with running(node, 7_000_000) as told:
        await until_leased(node, set().union(*(image.objects() for image in images)) - second)
        assert first | third <= told
    async with running(node, 4_000_000) as told:
        await collected(node, lambda: not first & told)
        assert third <= told
    await node.collect_garbage()
    assert third <= node.content()


async def test_the_lease_of_an_earlier_release_is_renewed_while_an_agent_runs_and_then_expires(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pin_lease, "RENEWAL_INTERVAL_S", 0.5)
    monkeypatch.setattr(pin_space, "SPACE_INTERVAL_S", 0.1)
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1")
    node = await add_discarding_node(lab)
    await node.ctr("leases", "create", f"--id={LEASE}", "--expires=0")
    async with connect(node.socket) as containerd:
        for layer in image.layers():
            await containerd.hold("k8s.io", LEASE, layer)
        await node.pull(image.name)
        assert await containerd.lease_expiries("k8s.io") == {LEASE: 0}

        seen: set[float] = set()

        async def is_renewed_twice() -> bool:
            await node.collect_garbage()
            assert node.content() == image.objects()
            seen.add((await containerd.lease_expiries("k8s.io")).get(LEASE, 0))
            return len(seen - {0}) > 2

        async def expires_soon() -> bool:
            return max((await containerd.lease_expiries("k8s.io")).values(), default=0) < time.time() + 60

        async with running(node, PLENTY):
            await until(is_renewed_twice)
            monkeypatch.setattr(pin_lease, "LIFETIME_S", 2.0)
            await until(expires_soon)
        await collected(node, lambda: node.content() == image.objects() - set(image.layers()))


async def test_an_agent_that_pins_no_more_frees_the_disk(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[100_000, 200_000])
    node = await add_discarding_node(lab)
    async with running(node, PLENTY):
        await node.pull(image.name)
        await until_leased(node, image.objects())
    await node.collect_garbage()
    assert node.content() == image.objects()

    async with running(node, 0) as told:
        async with asyncio.timeout(PATIENCE_S):
            while not (node.content() == told == image.objects() - set(image.layers())):
                await asyncio.sleep(0.02)
    assert await leased(node) is None


async def test_pins_survive_a_restart_of_containerd_and_pinning_continues(lab: Lab) -> None:
    registry = await lab.add_registry()
    first = await registry.publish("lib/app:v1")
    second = await registry.publish("lib/app:v2")
    node = await add_discarding_node(lab)
    async with running(node, PLENTY) as told:
        await node.pull(first.name)
        await until_leased(node, first.objects())
        await node.containerd.kill()
        await start_as_after_a_pull(node)
        await node.pull(second.name)
        await until_leased(node, first.objects() | second.objects())
        await node.collect_garbage()
        assert node.content() == first.objects() | second.objects()
        assert told == node.content()


async def test_a_containerd_that_starts_after_the_agent_has_its_layers_pinned(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "RETRY_S_MAX", 0.1)
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1")
    node = await add_discarding_node(lab)
    await node.containerd.stop()
    async with running(node, PLENTY):
        await asyncio.sleep(0.5)
        await start_as_after_a_pull(node)
        await until_leased(node, set())
        await node.pull(image.name)
        await until_leased(node, image.objects())
        await node.collect_garbage()
        assert node.content() == image.objects()


async def test_a_hanging_containerd_delays_no_event_and_pinning_resumes_after_it(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1")
    (node,) = await lab.add_nodes(1)
    async with running(node, PLENTY) as told:
        await node.pull(image.name)
        await until_leased(node, image.objects())
        node.containerd.pause()
        digest = Digest.of(b"arrived")
        (node.content_dir / "arrived").write_bytes(b"arrived")
        (node.content_dir / "arrived").rename(node.content_dir / "blobs" / "sha256" / digest.hex)
        await until(lambda: digest in told)
        await asyncio.sleep(0.5)
        node.containerd.resume()
        await until_leased(node, image.objects() | {digest})


async def test_a_lease_that_was_removed_by_hand_is_created_again(lab: Lab) -> None:
    registry = await lab.add_registry()
    first = await registry.publish("lib/app:v1")
    second = await registry.publish("lib/app:v2")
    node = await add_discarding_node(lab)
    async with running(node, PLENTY):
        await node.pull(first.name)
        await until_leased(node, first.objects())
        await node.ctr("leases", "rm", "--sync", LEASE)
        await until_leased(node, first.objects() - set(first.layers()))
        await node.pull(second.name)
        await until_leased(node, (first.objects() - set(first.layers())) | second.objects())


async def test_pins_of_a_removed_image_hold_its_content_and_not_its_snapshots(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[100_000, 200_000])
    (node,) = await lab.add_nodes(1)
    async with running(node, PLENTY):
        await node.pull(image.name)
        await until_leased(node, image.objects())
        assert len((await node.ctr("snapshots", "ls")).splitlines()) == 1 + len(image.layers())
        await node.remove(image.name)
        await node.collect_garbage()
        assert node.content() == image.objects()
        assert len((await node.ctr("snapshots", "ls")).splitlines()) == 1


async def test_every_namespace_pins_what_it_has(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1")
    (node,) = await lab.add_nodes(1)
    async with running(node, PLENTY, "k8s.io", "other"):
        await node.ctr(*("images", "pull", "--hosts-dir", str(node.certs_d), image.name), containerd_namespace="other")
        await until_leased(node, image.objects())
        await until_leased(node, image.objects(), "other")
        await node.ctr("images", "rm", "--sync", image.name, containerd_namespace="other")
        assert node.content() == image.objects()


async def test_lost_layers_cause_one_warning_that_names_the_setting(
    lab: Lab, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discards, "SETTLE_S", 0.5)
    registry = await lab.add_registry()
    images = [await registry.publish(f"lib/app:v{number}") for number in range(2)]
    node = await add_discarding_node(lab)
    with caplog.at_level(logging.WARNING):
        async with running(node, 0) as told:
            for image in images:
                await node.pull(image.name)
                await collected(node, lambda image=image: not {*image.layers()} & (told | node.content()))
                async with asyncio.timeout(PATIENCE_S):
                    while not caplog.records:
                        await asyncio.sleep(0.02)
            await asyncio.sleep(1)  # a second warning would come within this time
    assert [record.message.count("containerd_pin_bytes_max") for record in caplog.records] == [1]


async def test_an_image_that_is_removed_right_after_its_pull_is_no_reason_to_warn(
    lab: Lab, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discards, "SETTLE_S", 0.5)
    registry = await lab.add_registry()
    removed = await registry.publish("lib/removed:v1", layer_bytes=[100_000, 30_000_000])
    kept = await registry.publish("lib/kept:v1")
    (node,) = await lab.add_nodes(1)
    with caplog.at_level(logging.WARNING):
        async with running(node, 0) as told:
            await node.pull(kept.name)
            await node.pull(removed.name)
            await node.remove(removed.name)
            await collected(node, lambda: told == kept.objects())
            await asyncio.sleep(1)
    assert caplog.records == []
