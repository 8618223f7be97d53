"""With podman, a prefetched image is only in the agent's own store, whose default size must not displace it."""

import pytest

from tests.integration.agents import CLIENT_PORT, Agent, all_see
from tests.integration.prefetch.progress import reasons
from tests.lab.disk import mount_disk

MEGABYTE = 1_000_000


async def start_on_small_disk(lab, registry):
    """Start an agent whose store has its default size and place, on a disk of 30 MB."""
    [node] = await lab.add_machines(1)
    await mount_disk(disk := node.directory / "disk", 30 * MEGABYTE)
    within = ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /var/lib && exec "$@"', str(disk))
    agent = Agent(node, "", [registry], ["--store=oci-layout"], within=within)
    await agent.start()
    assert "the store keeps at most 7 MB" in agent.process.log()
    return agent


async def test_a_prefetched_image_may_take_more_than_a_quarter_of_the_disk(lab):
    registry = await lab.add_registry()
    agent = await start_on_small_disk(lab, registry)
    image = await registry.publish("lib/app:v1", [10 * MEGABYTE])
    assert await reasons(agent, image.name) == ""
    await all_see([agent], image.objects(), agent.node.name)


async def test_an_image_that_does_not_fit_is_refused_before_any_layer_is_downloaded(lab):
    registry = await lab.add_registry()
    agent = await start_on_small_disk(lab, registry)
    image = await registry.publish("lib/app:v1", [10 * MEGABYTE] * 3)
    assert "the disk would be" in await reasons(agent, image.name)
    assert not any(map(registry.requests_for, image.layers()))


@pytest.mark.release
async def test_a_pull_after_a_restart_does_not_displace_a_prefetched_image(lab):
    registry = await lab.add_registry()
    agent = await start_on_small_disk(lab, registry)
    prefetched = await registry.publish("lib/app:v1", [10 * MEGABYTE])
    other = await registry.publish("lib/tool:v1", [10_000])
    assert await reasons(agent, prefetched.name) == ""
    await agent.process.stop()
    await agent.start()
    agent.node.use_mirror(registry.name, f"127.0.0.1:{CLIENT_PORT}/{registry.name}")
    await agent.node.pull(other.name, "podman")
    await all_see([agent], other.objects(), agent.node.name)
    await registry.stop()
    await agent.node.pull(prefetched.name, "podman")
