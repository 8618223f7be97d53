"""Pulls with a slow holder or a starved agent. `tests.benchmark.never_slower` measures the times."""

import asyncio

import pytest

from tests.integration.agents import start_agents
from tests.lab.control_group import cpu_share
from tests.lab.downloads import slow_link

MB = 1_000_000
PULL_S_MAX = 150
pytestmark = pytest.mark.timeout(300)


async def test_two_nodes_leave_the_only_holder_and_share_one_copy_from_the_registry(lab):
    registry, nodes = await lab.add_registry(), await lab.add_nodes(3)
    holder, *others = await start_agents(nodes, registry)
    image = await registry.publish("lib/app:v1", [30 * MB])
    [layer] = image.layers()
    await holder.pull(image)
    registry.forget()
    async with slow_link(holder.node, 0.3 * MB):
        await asyncio.gather(*(agent.node.pull(image.name, timeout_s=PULL_S_MAX) for agent in others))
    assert 0.3 < registry.bytes_sent(layer) / image.size() < 1.25


@pytest.mark.release
async def test_an_agent_that_is_short_of_cpu_serves_the_whole_layer_and_says_so(lab):
    registry, nodes = await lab.add_registry(), await lab.add_nodes(1)
    [agent] = await start_agents(nodes, registry, extra=("--registries-dir", nodes[0].certs_d))
    image = await registry.publish("lib/app:v1", [100 * MB])
    with cpu_share(agent.process.pid, 0.03):
        await agent.node.pull(image.name, timeout_s=PULL_S_MAX)
    assert not sum(each.body_bytes for each in registry.exchanges if each.client.startswith("containerd"))
    assert "the agent is short of CPU: it gets" in agent.process.log()
    assert "cpu" in [each["check"] for each in (await agent.ask("status"))["problems"]]
