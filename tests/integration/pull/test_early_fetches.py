"""The agent fetches small layers from a distant registry before the runtime requests them."""

from tests.integration.agents import Agent, all_met
from tests.lab import Lab

AWAY_S = 0.3
LAYERS = [100_000] * 9
RUNTIME_AT_A_TIME = 3


async def test_small_layers_come_before_the_runtime_asks_and_leave_the_registry_once(lab: Lab) -> None:
    registry = await lab.add_registry()
    [node] = await lab.add_nodes(1)
    agent = Agent(node, "", [registry])
    await agent.start()
    await agent.configure_containerd()
    await all_met([agent])
    image = await registry.publish("lib/app:v1", LAYERS)
    registry.be_away(AWAY_S)
    await node.pull(image.name)
    assert image.objects() <= node.content()
    assert registry.blobs_at_once() > RUNTIME_AT_A_TIME
    assert [registry.requests_for(layer) for layer in image.layers()] == [1] * len(LAYERS)
