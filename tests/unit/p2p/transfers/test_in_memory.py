"""Small objects are shared from memory for a short time, within a size limit."""

import asyncio
from dataclasses import replace

from mirror.core.content.download_request import DownloadRequest
from mirror.core.content.source import Content, MemoryBody, read_all
from mirror.core.content.verification import IN_MEMORY_BYTES_MAX
from mirror.core.oci import OCI_MANIFEST, ByteRange, Descriptor, Digest, Kind, Repository
from mirror.p2p.transfers.early import QUEUE_S_MAX
from mirror.p2p.transfers.in_memory import BYTES_MAX, InMemory
from tests.support.simulated_time import run

REQUEST = DownloadRequest(Repository("registry.test", "lib/app"), Kind.MANIFEST, Digest.of(b"{}"))


def content(data: bytes, start: int = 0) -> Content:
    descriptor = Descriptor(OCI_MANIFEST, Digest.of(data), len(data))
    return Content(descriptor, range(start, len(data)), MemoryBody(data[start:]), "upstream")


async def test_an_object_is_served_whole_or_in_part_until_it_expires() -> None:
    objects: InMemory[str] = InMemory(0.05)
    assert objects.keep("a", content(b"0123456789"))
    parts = (None, b"0123456789", "upstream"), (ByteRange(3, 5), b"345", "in_flight"), (ByteRange(10), b"", "in_flight")
    for part, data, source in parts:
        found = objects.open("a", REQUEST.in_part(part))
        assert found is not None
        assert (found.source, await read_all(found.body, 100)) == (source, data)
    objects.unread("a")
    assert (found := objects.open("a", REQUEST))
    assert found.source == "upstream"
    await asyncio.sleep(0.1)
    assert objects.find("a") is objects.open("a", REQUEST) is None


async def test_parts_large_objects_and_objects_beyond_the_limit_are_not_kept() -> None:
    objects: InMemory[int] = InMemory(60)
    assert not objects.keep(0, content(b"0123456789", start=1))
    assert not objects.keep(0, content(bytes(IN_MEMORY_BYTES_MAX + 1)))
    kept = [
        objects.keep(number, content(bytes(IN_MEMORY_BYTES_MAX)))
        for number in range(BYTES_MAX // IN_MEMORY_BYTES_MAX + 1)
    ]
    assert kept == [True] * (len(kept) - 1) + [False]
    assert objects.find(0) is not None


def test_an_early_object_stays_until_the_runtime_has_read_it_or_cannot_be_waiting_any_more() -> None:
    async def story() -> None:
        objects: InMemory[str] = InMemory(5)
        runtime = replace(REQUEST, user_agent="containerd/2.1.9")
        for key in ("read", "unread"):
            objects.keep(key, content(b"0123456789"), is_early=True)
        for other_reader in (REQUEST, replace(runtime, is_early=True)):
            objects.open("read", other_reader)
        await asyncio.sleep(120)
        assert objects.open("read", runtime)
        await asyncio.sleep(6)
        assert (objects.find("read"), bool(objects.find("unread"))) == (None, True)
        await asyncio.sleep(QUEUE_S_MAX)
        assert objects.find("unread") is None

    run(story())


async def test_early_objects_leave_half_of_the_memory_to_requested_ones() -> None:
    objects: InMemory[int] = InMemory(60)
    count = 0
    while objects.has_spare_room:
        count += objects.keep(count, content(bytes(IN_MEMORY_BYTES_MAX)), is_early=True)
    assert count * IN_MEMORY_BYTES_MAX == BYTES_MAX // 2
