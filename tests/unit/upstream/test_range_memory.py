"""The memory for ranges grows only where that speeds a download up. The blob store and the clock are simulated."""

import asyncio
import random
from contextlib import aclosing
from functools import lru_cache
from types import SimpleNamespace

import pytest

from mirror.core.cpu import Usage
from mirror.upstream import ranges
from mirror.upstream.range_memory import EXTRA_BYTES_MAX, Demand, Work
from mirror.upstream.ranges import MEMORY_BYTES, Downloads, ParallelBody
from tests.support.simulated_time import run

MIB = 2**20
IDLE_BYTES, WINDOW_BYTES = 75 * MIB, 16 * MIB
zeros = lru_cache(4)(bytes)


class Store:
    """A `BlobUrl` whose connections carry 100 MB/s each. Rates and latencies vary by a fifth."""

    request = SimpleNamespace(digest="", repository=SimpleNamespace(registry=""))
    is_reusable = True

    def __init__(self, latency_s, seed):
        self._typical_s, self._rng = latency_s, random.Random(seed)

    async def open_range(self, positions, _delay_s=0):
        await asyncio.sleep(latency_s := self._typical_s * self._rng.uniform(0.8, 1.2))
        self.latency_s = latency_s
        return Body(len(positions), 100e6 * self._rng.uniform(0.8, 1.2))

    open_stream = open_range


class Body:
    unread = 0

    def __init__(self, size, rate):
        self._size, self._rate = size, rate

    async def byte_chunks(self):
        for start in range(0, self._size, MIB):
            chunk = zeros(min(MIB, self._size - start))
            await asyncio.sleep(len(chunk) / self._rate)
            yield chunk

    def close(self): ...
    async def aclose(self): ...


@pytest.fixture
def pull(monkeypatch):
    """Pulls 2 GB, and returns the seconds and the most memory that was reserved."""

    async def scene(latency_s=0.1, disk_rate=800e6, cpu_rate=1000e6, limit_mib=512, layers=1):
        downloads, clock, held, stored_at = (
            Downloads(None, int, lambda _: None),
            asyncio.get_running_loop().time,
            [0],
            0,
        )
        monkeypatch.setattr(ranges, "read_usage", lambda: Usage(0, 0, downloads.received_bytes / cpu_rate))
        monkeypatch.setattr(ranges, "read_headroom_bytes", lambda: limit_mib * MIB - IDLE_BYTES - held[-1])

        async def read(store):
            nonlocal stored_at
            whole = range(2_000_000_000 // layers)
            async with aclosing(ParallelBody(downloads, store, await store.open_stream(whole), whole, int)) as body:
                async for chunk in body.chunks():
                    held.append(sum(downloads._reserved.values()))
                    stored_at = max(stored_at, clock()) + len(chunk) / disk_rate
                    await asyncio.sleep(stored_at - clock() - WINDOW_BYTES / disk_rate)

        await asyncio.gather(*(read(Store(latency_s, seed)) for seed in range(layers)))
        assert downloads.free_bytes == MEMORY_BYTES
        return clock(), max(held)

    return lambda **options: run(scene(**options))


@pytest.mark.slow
def test_more_memory_speeds_up_a_distant_store(pull):
    assert pull(limit_mib=192)[0] > 1.5 * pull()[0]


@pytest.mark.slow
@pytest.mark.parametrize("layers", [1, 3])
def test_all_layers_together_stay_within_the_maximum(pull, layers):
    _, peak_bytes = pull(layers=layers, latency_s=0.2, limit_mib=4096)
    assert peak_bytes <= MEMORY_BYTES + EXTRA_BYTES_MAX


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{"latency_s": 0.03}, {"disk_rate": 125e6}, {"cpu_rate": 250e6}, {"limit_mib": 192}, {"limit_mib": 256}],
    ids=str,
)
def test_the_memory_does_not_grow_without_a_gain_or_near_the_containers_limit(pull, options):
    assert pull(**options)[1] <= 1.15 * MEMORY_BYTES


def test_a_sample_in_the_instant_of_the_start_changes_nothing():
    demand = Demand(Work(1.0, 0, 0.0, 0.0))
    demand.record_latency(0.1)
    demand.sample(Work(1.0, 1_000_000, 0.0, 0.0))
    assert demand.wanted_bytes == 0
    demand.sample(Work(2.0, 1_000_000, 0.0, 0.0))
    assert demand.wanted_bytes > 0
