"""Six nodes pull a new image with an index through a real Harbor's proxy project.

Harbor passes each request for the tag on to the registry behind it, which may limit them.
"""

import asyncio

from tests.real_registries.cluster import Setup
from tests.real_registries.sites import MIRROR, PROXY
from tests.waiting import until

NODES = 6


async def roll_out(cluster, label: str, repository: str, nodes) -> int:
    """Pull a new image on these nodes, and return how often the origin was asked for its tag."""
    harbor, origin = cluster.server, cluster.origin
    image = await origin.publish(f"{repository}:v1", index=True)
    name = image.name if label == MIRROR else f"{harbor.name}/hub/{repository}:v1"
    setup = Setup(label, name, image)
    since = len(harbor.requests())

    def all_have_tokens() -> bool:
        clients = {each.client for each in harbor.requests()[since:] if each.path == "/service/token"}
        return clients >= {node.address for node in nodes}

    # The origin pauses until every node has begun, so that a busy machine does not spread the rollout.
    async with asyncio.TaskGroup() as group, origin.frozen("registry"):
        pulls = [group.create_task(cluster.pull(node, [setup])) for node in nodes]
        await until(all_have_tokens)
    for pull in pulls:
        result = pull.result()[label]
        assert (result.image_id, result.attempts) == (setup.image_id, 1), result.error
    path = f"/v2/{repository}/manifests/v1"
    return len([each for each in origin.requests() if (each.client, each.path) == (harbor.name, path)])


async def test_with_cached_tags_the_nodes_of_a_rollout_share_the_answer_for_the_tag(lab, sites):
    async with sites.empty_harbor(lab, pullers=NODES - 1) as cluster:
        await cluster.renew('tags = "cluster"\ntag_ttl_s = 1')
        nodes = [cluster.holder, *cluster.pullers]
        for_one = await roll_out(cluster, PROXY, "alone", [cluster.judge])
        named = await roll_out(cluster, PROXY, "named", nodes)
        listed = await roll_out(cluster, MIRROR, "listed", nodes)
    # A node that has its token may still miss the first answer, and then asks for all later ones.
    assert 0 < named <= 2 * for_one
    assert 0 < listed <= 2 * for_one
