"""A real Distribution or zot is a pull-through cache, and it or the registry behind it fails."""

import pytest

from tests.real_registries.cluster import KEEP_DELETED
from tests.real_registries.servers import Distribution, OldDistribution, Zot
from tests.real_registries.sites import MIRROR, NAMED

BOTH = (NAMED, MIRROR)
HANGS = {"resets": "origin hangs", "drops": "origin hangs, firewall drops", "drops-all": "firewall drops the cache too"}
SLOW_BYTES_PER_S, COPY_S = 300_000, 35
"""The copy outlasts the 24 seconds for which an agent waits for a hung server."""
QUEUE_S = 150
"""Distribution waits 15 seconds for a hung registry, for one request after the other, and the judge's may be last."""

each_cache = pytest.mark.parametrize("kind", [Distribution, OldDistribution, Zot])


@each_cache
async def test_a_cache_serves_its_images_with_and_without_its_registry(lab, sites, kind):
    cluster = await sites.cache(lab, kind)
    await cluster.check_cover()
    await cluster.compare("healthy")
    await cluster.renew()
    async with cluster.origin.stopped("registry"):
        await cluster.compare("origin stopped")


@each_cache
async def test_a_cache_that_stops_or_hangs_is_an_outage(lab, sites, kind):
    cluster = await sites.cache(lab, kind)
    async with cluster.server.frozen("cache"):
        await cluster.compare("cache hangs", lost=BOTH)
    await cluster.renew()
    async with cluster.server.stopped("cache"):
        await cluster.compare("cache stopped", lost=BOTH)


@pytest.mark.parametrize("kind", [Distribution, Zot])
async def test_an_empty_cache_without_its_registry_is_an_outage_if_it_answers_a_server_error(lab, sites, kind):
    cluster = await sites.cache(lab, kind)
    async with cluster.server.without_volume(), cluster.origin.stopped("registry"):
        await cluster.compare("volume lost, origin stopped", lost=BOTH)


async def test_an_empty_cache_that_answers_404_without_its_registry_needs_the_rule_if_it_is_in_the_name(lab, sites):
    cluster = await sites.cache(lab, OldDistribution)
    async with cluster.server.without_volume(), cluster.origin.stopped("registry"):
        await cluster.compare("volume lost, origin stopped", lost=[MIRROR], refused=[NAMED], rule=KEEP_DELETED)


async def hang_origin(cluster, fault: str, **expected) -> None:
    """Let the origin hang behind a firewall that resets or drops, or let the firewall drop the cache's packets too."""
    await cluster.origin.admit_only(*[cluster.server] * (fault != "drops-all"), drop=fault != "resets")
    async with cluster.origin.frozen("registry"):
        await cluster.compare(HANGS[fault], **expected)


@pytest.mark.parametrize("fault", HANGS)
async def test_a_distribution_that_gives_up_on_its_hung_registry_serves_its_images(lab, sites, fault):
    await hang_origin(await sites.cache(lab, Distribution), fault, timeout_s=QUEUE_S)


@pytest.mark.parametrize("fault", HANGS)
async def test_a_registry_that_hangs_behind_an_old_distribution_is_an_outage(lab, sites, fault):
    cluster = await sites.cache(lab, OldDistribution)
    await hang_origin(cluster, fault, lost=BOTH)
    log = cluster.agents[1].process.log()  # the puller has more time than the judge, and could outwait the cache
    assert [each.name for each in cluster.setups if f"serving the last known image of {each.name}" not in log] == []


@pytest.mark.parametrize(
    ("kind", "expected"), [(Distribution, {"timeout_s": QUEUE_S}), (OldDistribution, {"lost": BOTH})]
)
async def test_a_slow_registry_gives_the_new_image_after_it_has_hung_behind_distribution(lab, sites, kind, expected):
    cluster = await sites.cache(lab, kind, images=2)
    await hang_origin(cluster, "resets", only=BOTH, **expected)
    moved = {f"{NAMED} 2": "lib/named-2:v1", f"{MIRROR} 2": "lib/mirrored-2:v1"}
    await cluster.move_tags_while_slow("origin slow after a hang", moved)


@pytest.mark.parametrize("fault", HANGS)
async def test_a_zot_whose_registry_hangs_is_no_worse_than_without_an_agent(lab, sites, fault):
    """zot gives up on its registry about when the agent finds the hang, so the cover is not certain."""
    await hang_origin(await sites.cache(lab, Zot), fault, either=BOTH, uncovered=BOTH, timeout_s=150)


@pytest.mark.parametrize(("images", "firewall"), [(1, "resets"), (2, "resets"), (2, "drops")])
async def test_a_zot_that_is_copying_new_images_never_gives_an_old_one(lab, sites, images, firewall):
    cluster = await sites.cache(lab, Zot, images=images, bytes_per_s=SLOW_BYTES_PER_S)
    await cluster.origin.admit_only(cluster.server, drop=firewall == "drops")
    # Three copies take all of zot's connections. A fourth would wait for a minute, and then fail for the judge too.
    for setups in [cluster.setups[:3]] if images > 1 else [[each] for each in cluster.setups]:
        for each in setups:
            tag = each.name.partition("/")[2]
            # With an index, zot would answer for the tag at once, and hold only the platform's manifest.
            await cluster.origin.publish(tag, index=False, layer_bytes=COPY_S * SLOW_BYTES_PER_S)
        event = f"copies {len(setups)} new" + ", firewall drops" * (firewall == "drops")
        judged = await cluster.compare(event, only=[each.label for each in setups], timeout_s=4 * COPY_S)
        for each in setups:
            assert judged[each.label].image_id != each.image_id, "zot itself serves the old image"
            assert judged[each.label].seconds > 25, "zot does not hold the tag while it copies"
