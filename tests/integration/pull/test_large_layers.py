"""Large layers on the ordinary cluster, whose disks leave the spool no space: followers read containerd's own file."""

import asyncio

import pytest

from tests.integration.ordinary import LAST_RELEASE, ordinary_cluster
from tests.integration.pull.rollouts import registry_overtook
from tests.lab.downloads import received, slow_link, written_bytes
from tests.waiting import until

MB = 1_000_000
LAYER_BYTES = 70 * MB
PULL_S_MAX = 240
pytestmark = pytest.mark.timeout(400)
ONE_CONNECTION = ("--registry-connections", "1")
"""With one connection the registry's rate decides the leader's progress, and a stopped leader has fetched
little ahead.
"""


async def start_pull(node, image, share):
    pull = asyncio.create_task(node.pull(image.name, timeout_s=PULL_S_MAX))
    await until(lambda: pull.done() or received(node, image) >= share, PULL_S_MAX)
    return pull


async def start_late_followers(cluster, tag, followers):
    """Start the followers when the first node is far beyond its spool window. Then slow the registry to a trickle."""
    image = await cluster.registry.publish(f"team/model:{tag}", [LAYER_BYTES])
    [layer], registry = image.layers(), cluster.registry
    registry.connection_bytes_per_s = 30 * MB
    leading = await start_pull(cluster.nodes[0], image, 0)
    await until(lambda: registry.blobs.bytes_sent(layer) > 0.4 * LAYER_BYTES)
    registry.connection_bytes_per_s = MB / 2
    following = [await start_pull(node, image, 0.3) for node in followers]
    assert not leading.done()
    return image, leading, following


async def test_the_registry_sends_a_large_layer_once_to_late_nodes_and_when_the_leaders_runtime_stops(lab):
    async with ordinary_cluster(lab, nodes=0) as cluster:
        first, second = await cluster.add_nodes(2, extra=ONE_CONNECTION)
        # The registry also counts what a stopped leader's kernel has buffered, and some kernels allow 32 MB.
        await first.run("sysctl", "-qw", "net.ipv4.tcp_rmem=4096 131072 1048576")
        [released] = await cluster.add_nodes(side=LAST_RELEASE)
        registry, pids = cluster.registry, [agent.process.pid for agent in cluster.agents[:2]]
        written = sum(map(written_bytes, pids))

        image, leading, following = await start_late_followers(cluster, "late", [second, released])
        registry.connection_bytes_per_s = 70 * MB
        await asyncio.gather(leading, *following)
        # A follower whose sample comes just after the registry has sped up replaces the leader, as in the cases below.
        assert registry.copies(image) <= (1.4 if registry_overtook(cluster.agents) else 1.05)

        for trouble in ("cancelled", "restarted"):
            image, leading, following = await start_late_followers(cluster, trouble, [second])
            if trouble == "restarted":
                await first.containerd.kill()
                await first.start()
            leading.cancel()
            await asyncio.gather(leading, return_exceptions=True)
            registry.connection_bytes_per_s = 70 * MB
            if trouble == "cancelled":  # the follower has to take over
                await following[0]
            await asyncio.gather(first.pull(image.name, timeout_s=PULL_S_MAX), *following)
            assert registry.copies(image) < 1.4, f"{trouble}: only what was in buffers is sent again"
        assert sum(map(written_bytes, pids)) - written < 0.05 * LAYER_BYTES


@pytest.mark.parametrize("role", ["leader", pytest.param("relay", marks=pytest.mark.release)])
async def test_a_slow_node_does_not_hold_back_the_others(lab, role):
    async with ordinary_cluster(lab, nodes=2 if role == "leader" else 3, extra=ONE_CONNECTION) as cluster:
        image, slow = await cluster.registry.publish("team/model:v1", [LAYER_BYTES]), cluster.nodes[-2]
        cluster.registry.connection_bytes_per_s = (20 if role == "leader" else 4) * MB
        async with slow_link(slow, 0.4 * MB):
            pulls = [await start_pull(node, image, 0.01) for node in cluster.nodes]
            await pulls[-1]
            assert received(slow, image) < 0.8
        await asyncio.gather(*pulls)
        assert "overtaking" in cluster.agents[-1].process.log()
        assert cluster.registry.copies(image) <= 1.3
