"""A real agent pins a layer before a containerd that discards layers gets it."""

from tests.integration.agents import CLIENT_PORT, start_agents
from tests.integration.containerd.test_containerd_pins import add_discarding_node, leased
from tests.waiting import until


async def test_a_requested_layer_stays_although_the_agent_never_sees_it_arrive(lab):
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", layer_bytes=[1_000])
    node = await add_discarding_node(lab)
    [agent] = await start_agents([node], registry, extra=("--containerd-pin-bytes-max", "1G"))
    [layer] = image.layers()
    url = f"http://127.0.0.1:{CLIENT_PORT}/v2/lib/app/blobs/{layer}?ns={registry.name}"
    await node.run("curl", "--silent", "--fail", "--output", "/dev/null", url)
    assert await until(lambda: leased(node)) == {layer}
    await agent.process.kill()
    await node.pull(image.name)
    await node.collect_garbage()
    assert layer in node.content()
