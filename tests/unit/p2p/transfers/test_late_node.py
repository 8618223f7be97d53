"""A node that starts late follows the first one, also when the image is larger than the spool."""

import asyncio
import random
from dataclasses import dataclass, field

import pytest

from mirror.core.content.source import FirstOf, read_chunks
from mirror.core.oci import Digest
from mirror.p2p.transfers.single_flight import InFlight
from tests.support.fakes import BLOB, FakeConnection, FakeRegistry
from tests.unit.p2p.transfers.place import place

LAYER = random.Random(6).randbytes(1_000_000) * 100
LAYERS = [BLOB.by_digest(Digest.of(b"%d" % number)) for number in range(3)]
SPOOL_BYTES = 2 * len(LAYER)
"""Half of what the docs advise, which is enough for a node that starts halfway."""


@dataclass
class CountingRegistry(FakeRegistry):
    connections: list[FakeConnection] = field(default_factory=list)

    async def open(self, request):
        content = await super().open(request)
        self.connections.append(content.body)
        return content


@pytest.mark.slow
async def test_the_registry_sends_large_layers_once_although_a_node_starts_late(tmp_path):
    registry = CountingRegistry(LAYER, open_until=len(LAYER) // 2, chunk_bytes=1_000_000)
    halfway = asyncio.Barrier(len(LAYERS) + 1)

    async def read(content, barrier=None):
        position = 0
        async for chunk in read_chunks(content.body):
            assert LAYER.startswith(chunk, position)
            position += len(chunk)
            if barrier and position == len(LAYER) // 2:
                await barrier.wait()
        await content.body.aclose()
        assert position == len(LAYER)

    async with (
        place(tmp_path / "first", SPOOL_BYTES) as first,
        place(tmp_path / "late", SPOOL_BYTES) as late,
        asyncio.TaskGroup() as runtimes,
    ):
        for layer in LAYERS:
            runtimes.create_task(read(await first.open(registry, layer), halfway))
        await halfway.wait()
        for layer in LAYERS:
            runtimes.create_task(read(await late.open(FirstOf([InFlight(first.transfers), registry]), layer)))
        registry.open_until = len(LAYER)
    assert sum(each.came for each in registry.connections) <= 1.1 * len(LAYERS) * len(LAYER)
