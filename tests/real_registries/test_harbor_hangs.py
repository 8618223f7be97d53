"""The parts of a real Harbor hang, one at a time."""

import pytest

from tests.real_registries.sites import ALL

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.xdist_group("harbor-hangs")]


@pytest.mark.parametrize("part", ["redis", "database", "core"])
async def test_a_part_that_hangs_is_an_outage(cluster, part):
    async with cluster.server.frozen(part):
        # Harbor gives up on Redis after each of several waits, whose sum may be within the judge's time.
        await cluster.compare(f"{part} hangs", lost=ALL, either=ALL if part == "redis" else ())


async def test_hung_storage_is_no_worse_than_without_an_agent(cluster):
    """Harbor answers for a made-up tag from its database, so it looks like a server that is only slow."""
    async with cluster.server.frozen("storage"):
        await cluster.compare("storage hangs", lost=ALL, uncovered=ALL)
