"""The parts of a real Harbor stop, one at a time."""

import pytest

from tests.real_registries.cluster import KEEP_DELETED
from tests.real_registries.sites import ALL, MIRROR, PROXY, PROXY_SECRET, PUBLIC, SECRET

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.xdist_group("harbor-outages")]


async def test_a_healthy_harbor_serves_every_setup_and_the_check_is_green(cluster):
    await cluster.check_cover()
    await cluster.compare("healthy")


async def test_a_read_only_harbor_serves_every_setup(cluster):
    async with cluster.server.read_only():
        await cluster.compare("read-only")


@pytest.mark.parametrize("fault", ["stopped", "closed"])
async def test_a_lost_database_is_an_outage_that_status_names_and_the_check_stays_green(cluster, fault):
    harbor = cluster.server
    async with harbor.stopped("database") if fault == "stopped" else harbor.database_closed():
        await cluster.compare(f"database {fault}", lost=ALL)
        warnings = await cluster.warnings()
        assert any(" down " in each and "database" in each for each in warnings), warnings
        assert not any("login" in each or "credentials" in each for each in warnings), warnings
        await cluster.empty(cluster.puller)
        await cluster.check_cover()


async def test_a_lost_volume_looks_like_deleted_images_and_needs_the_rule(cluster):
    async with cluster.server.without_volume():
        # A proxy project still resolves the tag of an index that it has not stored, and only lacks the platform.
        refused = (PUBLIC, SECRET, PROXY_SECRET)
        await cluster.compare("volume lost", lost=[PROXY, MIRROR], refused=refused, rule=KEEP_DELETED)


@pytest.mark.parametrize("part", ["storage", "core"])
async def test_a_stopped_part_is_an_outage(cluster, part):
    async with cluster.server.stopped(part):
        await cluster.compare(f"{part} stopped", lost=ALL)


async def test_harbor_serves_every_setup_without_redis(cluster):
    async with cluster.server.stopped("redis"):
        await cluster.compare("redis stopped")
