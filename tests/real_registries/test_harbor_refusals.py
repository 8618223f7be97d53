"""A real Harbor works, and refuses images that a node holds."""

import pytest

from tests.real_registries.cluster import KEEP_REFUSED, Setup
from tests.real_registries.sites import ALL, MIRROR, PROJECTS, PROXY, PROXY_SECRET, PUBLIC, SECRET

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.xdist_group("harbor-refusals")]


async def test_unsigned_images_are_blocked(cluster):
    async with cluster.server.projects_with("enable_content_trust_cosign", True, *PROJECTS):
        await cluster.compare("unsigned images blocked", refused=ALL)


async def test_a_disabled_robot_gets_nothing_unless_the_rule_was_set_before(cluster):
    labels = [SECRET, PROXY_SECRET]
    setups = [each for each in cluster.setups if each.label in labels]
    await cluster.renew(KEEP_REFUSED)
    async with cluster.server.robot_disabled():
        kept = await cluster.pull(cluster.puller, setups)
        assert [kept[each.label].image_id for each in setups] == [each.image_id for each in setups]
        await cluster.renew()
        await cluster.compare("robot disabled", refused=labels)
    await cluster.compare("robot enabled again", only=labels)  # the refusal has revoked its grants


async def test_projects_that_become_private_refuse_pods_without_a_secret(cluster):
    async with cluster.server.projects_with("public", False, "open", "hub"):
        await cluster.compare("made private", refused=[PUBLIC, PROXY, MIRROR])


async def test_a_missing_project_is_a_refusal_although_its_status_is_that_of_a_lost_database(cluster):
    harbor, before = cluster.server, list(cluster.setups)
    await harbor.add_project("gone", public=True)
    image, other = [await harbor.publish(f"gone/{each}:v1", index=True) for each in ("app", "other")]
    cluster.setups = []
    try:
        await cluster.hold(Setup(PUBLIC, image.name, image), Setup(SECRET, other.name, other, harbor.robot))
        for path in ("projects/gone/repositories/app", "projects/gone/repositories/other", "projects/gone"):
            await harbor.api("DELETE", path)
        await cluster.renew()
        await cluster.compare("project deleted", refused=[PUBLIC, SECRET])
        assert not [each for each in await cluster.warnings() if " down " in each or "database" in each]
    finally:
        cluster.setups = before
