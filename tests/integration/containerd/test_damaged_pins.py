"""A damaged file that only a pin keeps fails at most two attempts to pull. No pull here goes through the agent."""

import asyncio
from contextlib import asynccontextmanager, suppress
from unittest.mock import Mock

import pytest

from mirror.core.content.source import Request
from mirror.core.oci import Kind, parse_image_name
from mirror.stores import retries
from mirror.stores.containerd import content, damaged_pins
from mirror.stores.spare_copies import Need
from tests.integration.containerd.spare_copies import node_with_copies, store_of
from tests.lab import PullError
from tests.waiting import until


@pytest.fixture(autouse=True)
def short_back_off(monkeypatch):
    monkeypatch.setattr(damaged_pins, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(retries, "RETRY_S_MIN", 0.01)


@asynccontextmanager
async def checking_store(node):
    async with store_of(node) as store, asyncio.TaskGroup() as tasks:
        checking = tasks.create_task(store.check_pins())
        yield store
        checking.cancel()


async def polled(store):
    """Wait until the store has seen all reads so far. Each poll replaces the set."""
    for _ in range(2):
        await until(lambda before=store._content.opened: store._content.opened is not before)


@pytest.mark.both_containerds
@pytest.mark.parametrize("fault", ["a bad block", "a power cut"])
async def test_the_third_attempt_works_and_intact_copies_stay(lab, caplog, fault):
    node, (image, other) = await node_with_copies(lab, Need.LISTED, Need.LISTED)
    damaged = set(image.layers()) if fault == "a bad block" else image.objects()
    for digest in damaged:
        file = node.content_dir / "blobs/sha256" / digest.hex
        data = file.read_bytes()
        file.write_bytes(data[:8192] + bytes(4096) + data[12288:] if fault == "a bad block" else b"")
    async with checking_store(node) as store:
        await polled(store)
        with pytest.raises(PullError):
            await node.pull(image.name)
        await polled(store)
        with suppress(PullError):
            await node.pull(image.name)
        await until(lambda: caplog.text.count("released the pin of the damaged") == len(damaged))
        await store.pins.pin(())
        await node.collect_garbage()
        await node.pull(image.name)
        assert other.objects() <= node.content()


async def test_neither_pulls_that_work_nor_uploads_hash_a_layer(lab, monkeypatch):
    node, [image] = await node_with_copies(lab, Need.LISTED)
    [layer] = image.layers()
    monkeypatch.setattr(content, "is_intact", hashing := Mock(wraps=content.is_intact))
    async with checking_store(node) as store:
        for _ in range(2):
            await polled(store)
            await node.pull(image.name)
            await until(lambda: store._names.digest(*parse_image_name(image.name)))
            await polled(store)
            await (await store.open(Request(parse_image_name(image.name)[0], Kind.BLOB, layer))).body.aclose()
            await node.remove(image.name)
            await until(lambda: not store._names.digest(*parse_image_name(image.name)))
    assert layer not in [call.args[1] for call in hashing.call_args_list]
