"""A real agent pins a layer before a containerd that discards layers gets it."""

from tests.integration.agents import CLIENT_PORT, start_agents
from tests.integration.containerd.test_containerd_pins import add_discarding_node, leased, start_as_after_a_pull
from tests.waiting import until

PINS = "--containerd-pin-bytes-max", "1G"


async def download_layer(node, registry, image):
    [layer] = image.layers()
    url = f"http://127.0.0.1:{CLIENT_PORT}/v2/lib/app/blobs/{layer}?ns={registry.name}"
    await node.run("curl", "--silent", "--fail", "--output", "/dev/null", url)
    return layer


async def test_a_requested_layer_stays_although_the_agent_never_sees_it_arrive(lab):
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[1_000])
    node = await add_discarding_node(lab)
    [agent] = await start_agents([node], registry, extra=PINS)
    layer = await download_layer(node, registry, image)
    assert await until(lambda: leased(node)) == {layer}
    await agent.process.kill()
    await node.pull(image.name)
    await node.collect_garbage()
    assert layer in node.content()


async def test_a_layer_that_is_served_before_the_agent_has_reached_containerd_is_pinned(lab):
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[1_000])
    node = await add_discarding_node(lab)
    await node.containerd.stop()
    await start_agents([node], registry, extra=PINS)
    layer = await download_layer(node, registry, image)
    await start_as_after_a_pull(node)
    assert await until(lambda: leased(node)) == {layer}
