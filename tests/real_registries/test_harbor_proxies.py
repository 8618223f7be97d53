"""The registry behind a real Harbor's proxy projects fails.

Each test has a new Harbor, because time changes its answers: it checks the registry's health every five minutes, and
stores an incomplete index after about seven.
"""

from tests.real_registries.cluster import KEEP_DELETED, Setup
from tests.real_registries.sites import MIRROR, PROXY, PROXY_SECRET

PROXIED = (PROXY, PROXY_SECRET, MIRROR)
OTHER = "other proxy"


async def test_a_stopped_registry_makes_an_index_look_deleted_so_a_project_in_the_name_needs_the_rule(lab, sites):
    async with sites.harbor(lab) as cluster:
        await cluster.renew()
        async with cluster.origin.stopped("registry"):
            await cluster.compare("origin stopped", lost=[MIRROR], refused=[PROXY], rule=KEEP_DELETED)


async def test_a_registry_that_hangs_is_an_outage_whether_the_firewall_resets_or_drops(lab, sites):
    async with sites.harbor(lab) as cluster:
        for drop in (False, True):
            await cluster.origin.admit_only(cluster.server, drop=drop)
            await cluster.renew()
            async with cluster.origin.frozen("registry"):
                await cluster.compare("origin hangs" + ", firewall drops" * drop, lost=PROXIED)


async def test_a_slow_registry_gives_the_new_image_after_a_tag_of_another_project_has_hung(lab, sites):
    async with sites.empty_harbor(lab) as cluster:
        harbor, origin = cluster.server, cluster.origin
        await harbor.add_project("other", public=True, proxy=True)
        first = await origin.publish("first:v1", index=False)
        second = await origin.publish("second:v1", index=False)
        await cluster.hold(
            Setup(PROXY, f"{harbor.name}/hub/first:v1", first),
            Setup(OTHER, f"{harbor.name}/other/second:v1", second),
        )
        await harbor.await_stored("hub/first", "v1")
        await harbor.await_stored("other/second", "v1")
        async with origin.frozen("registry"):
            await cluster.compare("origin hangs for one project", lost=[PROXY], only=[PROXY])
        await cluster.move_tags_while_slow("origin slow after a hang", {OTHER: "second:v1"})


async def test_a_firewall_that_drops_harbors_packets_is_an_outage(lab, sites):
    async with sites.harbor(lab) as cluster:
        await cluster.renew()
        await cluster.origin.admit_only(drop=True)
        # After a minute, Harbor itself answers 404 for an index. A project in the name then needs the rule.
        await cluster.compare("firewall drops the cache too", either=PROXIED, uncovered=[PROXY])
