"""Tests pulls on the ordinary cluster, and that the cluster really imposes the conditions that it documents."""

import pytest

from tests.integration.ordinary import LAST_RELEASE, NO_MIRROR, ordinary_cluster
from tests.lab import PullError
from tests.lab.disk import used_percent
from tests.lab.failing_server import FAILURES
from tests.lab.hosted_registry import AS_AGENT
from tests.lab.process import CommandError


@pytest.mark.both_containerds
async def test_later_nodes_get_each_build_from_the_first_unless_they_have_no_mirror(lab):
    async with ordinary_cluster(lab, nodes=2) as cluster:
        await cluster.add_nodes(side=LAST_RELEASE)
        [direct] = await cluster.add_nodes(side=NO_MIRROR)
        assert {round(used_percent(node.root)) for node in cluster.nodes} == {84}
        for first in (cluster.agents[0], cluster.agents[-1]):
            image = await cluster.registry.publish("team/app:v1", [10_000_000, 100_000])
            await first.pull(image)
            await cluster.roll_out(image, cluster.nodes[:3], apart_s=0.2)
            assert cluster.registry.copies(image) == 1
            await direct.pull(image.name)
            assert cluster.registry.copies(image) == 2
            assert all([image.pinned in await node.images() for node in cluster.nodes])


async def test_the_registry_limits_connections_expires_tokens_and_fails_in_parts(lab):
    async with ordinary_cluster(lab, nodes=1, side=NO_MIRROR, values="eks.yaml") as cluster:
        registry, [node] = cluster.registry, cluster.nodes
        image = await registry.publish("team/app:v1", [1_000_000])
        for part in (registry.front, registry.tokens, registry.backend, registry.blobs):
            async with part.failing(503):
                with pytest.raises(PullError, match="503"):
                    await node.pull(image.name)
        for lifetime, refusal in (("token_lifetime_s", "401|authoriz"), ("signed_url_lifetime_s", "403")):
            setattr(registry, lifetime, -1)
            with pytest.raises(PullError, match=refusal):
                await node.pull(image.name)
            setattr(registry, lifetime, 300)

        curl = ("curl", "--silent", "--fail", f"{registry.tokens.url}/token")
        for failure in FAILURES:
            async with registry.tokens.failing(failure, agent_only=True):
                assert "token" in await node.run(*curl)
                with pytest.raises(CommandError):
                    await node.run(*AS_AGENT, *curl, "--max-time", "1")
            assert "token" in await node.run(*AS_AGENT, *curl)

        registry.connection_bytes_per_s = 1_000_000
        assert await node.pull(image.name) >= image.size() / registry.connection_bytes_per_s
        await node.collect_garbage()
        assert node.content().isdisjoint(image.layers()), "containerd discards unpacked layers on EKS"
