"""A transfer queues chunks for a slow disk only while the budget has spare memory."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from mirror.core.budget import SPARE_BYTES, Budget
from mirror.p2p.transfers.writer import GATHERED_BYTES_MAX, Writer
from tests.support.fakes import BLOB, CHUNK_BYTES, DATA, FakeRegistry
from tests.support.simulated_time import run


@pytest.mark.parametrize("held_by_others", [0, SPARE_BYTES])
def test_a_writer_without_spare_memory_holds_one_chunk(held_by_others):
    budget = Budget()
    budget.take(held_by_others)
    source = FakeRegistry()
    file = Mock(written=0)
    in_memory = []

    async def write_slowly(chunks):
        await asyncio.sleep(1)
        in_memory.append(source.given - file.written)
        assert budget.held_bytes - held_by_others >= in_memory[-1]
        file.written += sum(map(len, chunks))
        return True

    async def scene():
        file.write = write_slowly
        await Writer(await source.open(BLOB), file, Mock(gaps=None, wait_for_space=AsyncMock()), budget).run()

    run(scene())
    assert file.written == len(DATA)
    assert max(in_memory) == CHUNK_BYTES if held_by_others else max(in_memory) > GATHERED_BYTES_MAX
    assert budget.held_bytes == held_by_others
