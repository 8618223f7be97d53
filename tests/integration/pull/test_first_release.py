"""Agents of release 0.1.0 and current agents work together in one cluster."""

from __future__ import annotations

import pytest

from mirror.p2p.cluster.keys import USE_GROUP, Use, UseFlag
from tests.integration.agents import ROUTER_PORT, Agent, all_met, all_see, observer
from tests.lab import Lab
from tests.lab.pods import create_container, pod, publish_pause
from tests.lifecycle.versions import RELEASED, source
from tests.waiting import until

MEGABYTE = 1_000_000


@pytest.mark.timeout(300)
async def test_agents_of_the_first_release_and_current_ones_get_images_from_each_other(lab: Lab, tmp_path) -> None:
    registry = await lab.add_registry()
    before, today = nodes = await lab.add_nodes(2)
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes)
    agents = [Agent(before, seeds, [registry], code=source(RELEASED, tmp_path)), Agent(today, seeds, [registry])]
    for agent in agents:
        await agent.start()
        await agent.configure_containerd()
    await all_met(agents)

    for number, (one, other) in enumerate(((before, today), (today, before))):
        image = await registry.publish(f"lib/app{number}:v1", [MEGABYTE, 9 * MEGABYTE])
        await one.pull(image.name)
        await all_see(agents, image.objects(), one.name)
        registry.forget()
        await other.pull(image.name)
        assert [registry.requests_for(layer) for layer in image.layers()] == [0, 0], f"{one.name} has it"


@pytest.mark.timeout(300)
async def test_an_agent_of_the_first_release_ignores_but_forwards_the_keys_of_images_in_use(lab: Lab, tmp_path) -> None:
    registry = await lab.add_registry()
    before, today = nodes = await lab.add_nodes(2)
    await publish_pause(registry, today.directory / "pause")
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes)
    old = Agent(before, seeds, [registry], code=source(RELEASED, tmp_path))
    new = Agent(today, seeds, [registry], ("--prefetch-copies", "2", "--prefetch-disk-percent-max", "100"))
    for agent in (old, new):
        await agent.start()
        await agent.configure_containerd()
    await all_met([old, new])
    image = await registry.publish("lib/app:v1", [MEGABYTE])
    await today.pull(image.name)
    async with observer(lab) as node, pod(today, "one") as one:
        await create_container(today, one, image.name)
        published = {
            Use(image.name, image.root.digest).key,
            *(each.value for each in UseFlag if each is not UseFlag.NEW),
        }

        async def heard() -> bool:
            return published <= set(node.keys_in_group(USE_GROUP))

        await until(heard, 60)
        keys = len(await node.keys_beginning_with(USE_GROUP))

        async def passed_on() -> bool:
            return await old.metric("skvaller_gossip_keys") == await new.metric("skvaller_gossip_keys") > keys

        await until(passed_on)
        await today.remove(image.name)
        await before.pull(image.name)
    assert await old.metric("skvaller_gossip_dropped_total") == 0
    assert "Traceback" not in old.process.log()
