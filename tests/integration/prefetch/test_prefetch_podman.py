"""With podman, a prefetched image is only in the agent's own store, whose default size must not displace it."""

from tests.integration.agents import Agent, all_see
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
    assert "the store keeps at most 2 MB" in agent.process.log()
    return agent


async def test_a_prefetched_image_may_take_more_than_a_tenth_of_the_disk(lab):
    registry = await lab.add_registry()
    agent = await start_on_small_disk(lab, registry)
    image = await registry.publish("lib/app:v1", [4 * MEGABYTE])
    assert await reasons(agent, image.name) == ""
    await all_see([agent], image.objects(), agent.node.name)
