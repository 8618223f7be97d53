"""A real Harbor prevents vulnerable images. It lets an index pass, and answers 412 for the platform's manifest."""

import asyncio
import json
from dataclasses import replace

import pytest
import pytest_asyncio

from tests.lab import require
from tests.real_registries.cluster import KEEP_REFUSED, Setup
from tests.real_registries.sites import MIRROR, PODMAN_PORT, PUBLIC, SECRET
from tests.waiting import until

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.xdist_group("harbor-blocks")]

LOGIN, PODMAN, NO_INDEX = "agent's login", "podman", "no index"
INDEXES = (PUBLIC, SECRET, LOGIN, MIRROR, PODMAN)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_harbor(sites, shared_lab):
    """Harbor with images whose scans have not ended. The agents have a login only for the path of `LOGIN`."""
    require("podman")

    def flags(harbor) -> tuple:
        login = dict(zip(("username", "password"), harbor.robot, strict=True))
        file = shared_lab.directory / "logins.json"
        file.write_text(json.dumps({"auths": {f"{harbor.name}/closed/own": login}}))
        return "--registry-auth-file", file, "--registry-ports", f"{harbor.name}={PODMAN_PORT}"

    async with sites.empty_harbor(shared_lab, flags, pullers=2) as cluster:
        harbor = cluster.server
        mirrored = await cluster.origin.publish("mirrored:v1", index=True)
        await cluster.hold(Setup(MIRROR, mirrored.name, mirrored))
        for label, repository, options in (
            (PUBLIC, "open/app", {}),
            (SECRET, "closed/app", {"secret": harbor.robot}),
            (LOGIN, "closed/own", {"node_login": harbor.robot}),
            (PODMAN, "open/tool", {"via": "podman"}),
            (NO_INDEX, "open/plain", {}),
        ):
            image = await harbor.publish(f"{repository}:v1", index=label != NO_INDEX)
            await cluster.hold(Setup(label, image.name, image, **options))
            await harbor.scan(repository, image.root.digest)
        await harbor.await_stored("hub/mirrored", mirrored.manifest())
        await harbor.scan("hub/mirrored", mirrored.manifest())
        for agent in cluster.agents[1:]:
            await agent.configure_podman(harbor.name, PODMAN_PORT)
        yield cluster


def blocking(cluster):
    return cluster.server.projects_with("prevent_vul", True, "open", "closed", "hub")


def blocked_for(cluster, node, since: int) -> set[str]:
    """The references for which Harbor has answered 412 to a node."""
    requests = cluster.server.requests()[since:]
    return {each.path.rpartition("/")[2] for each in requests if (each.client, each.status) == (node.address, "412")}


async def test_a_blocked_platform_fails_in_every_setup_unless_refusals_are_kept(cluster):
    since = len(cluster.server.requests())
    async with blocking(cluster):
        await cluster.compare("platform blocked", refused=INDEXES, only=INDEXES, rule=KEEP_REFUSED)
    platforms = {str(each.image.manifest()) for each in cluster.setups if each.label in INDEXES}
    assert blocked_for(cluster, cluster.judge, since) == platforms
    assert blocked_for(cluster, cluster.puller, since) >= platforms


async def test_a_blocked_platform_fails_in_every_setup_on_nodes_that_pull_together(cluster):
    setups = [each for each in cluster.setups if each.label in INDEXES]
    platforms = {str(each.image.manifest()) for each in setups}
    since = len(cluster.server.requests())
    async with blocking(cluster):
        pulled = await asyncio.gather(*(cluster.pull(node, setups) for node in cluster.pullers))
    for node, results in zip(cluster.pullers, pulled, strict=True):
        assert {label: result for label, result in results.items() if result.image_id} == {}
        assert blocked_for(cluster, node, since) >= platforms


async def test_a_pod_without_a_pull_secret_gets_no_blocked_platform_by_sharing_the_tag_of_a_pod_with_one(cluster):
    [setup] = [each for each in cluster.setups if each.label == SECRET]
    first, second = cluster.pullers
    since = len(cluster.server.requests())
    async with blocking(cluster):
        with_secret = asyncio.create_task(cluster.pull(first, [setup]))
        await until(lambda: any(each.path.endswith("/manifests/v1") for each in cluster.server.requests()[since:]))
        pulled = await asyncio.gather(with_secret, cluster.pull(second, [replace(setup, secret=None)]))
    assert [results[SECRET].image_id for results in pulled] == [None, None]
    assert blocked_for(cluster, first, since) == {str(setup.image.manifest())}


async def test_a_blocked_platform_fails_without_the_agents_login_and_works_once_the_block_ends(cluster):
    labels = (PUBLIC, SECRET)
    await cluster.renew('authorize = "upstream"')
    async with blocking(cluster):
        await cluster.compare("platform blocked, upstream", refused=labels, only=labels)
    await cluster.compare("block ended, upstream", only=labels)


async def test_the_same_agents_serve_every_setup_before_a_block_and_after_it(cluster):
    await cluster.compare("no block")
    for node in (cluster.puller, cluster.judge):
        await cluster.empty(node)
    async with blocking(cluster):
        await cluster.compare("platform blocked after a pull", refused=[*INDEXES, NO_INDEX])
    await cluster.compare("block ended")


async def test_an_image_without_an_index_costs_no_further_request(cluster):
    await cluster.renew("report_pulls = false")  # a report is a request by digest too
    since = len(cluster.server.requests())
    await cluster.compare("no block, no pull reports", only=[NO_INDEX])
    agents = {cluster.holder.address, cluster.puller.address}
    requests = [each for each in cluster.server.requests()[since:] if each.client in agents]
    assert requests
    assert [each for each in requests if "sha256:" in each.path] == []
