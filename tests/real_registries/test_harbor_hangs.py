"""The parts of a real Harbor hang, one at a time."""

from __future__ import annotations

import pytest

from tests.real_registries.sites import ALL

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.xdist_group("harbor-hangs")]


@pytest.mark.parametrize("part", ["storage", "redis", "database", "core"])
async def test_a_part_that_hangs_is_an_outage(cluster, part):
    async with cluster.server.frozen(part):
        # Harbor gives up on Redis after each of several waits, whose sum may be within the judge's time.
        await cluster.compare(f"{part} hangs", lost=ALL, either=ALL if part == "redis" else ())
