"""The outage check notices a real containerd that ignores the mirror, and a firewall between the agents."""

import re

import pytest

from tests.integration.agents import PEER_PORT, start_agents
from tests.lab.firewall import drop
from tests.lab.process import CommandError
from tests.waiting import until


async def check(agent, image):
    try:
        return 0, await agent.command("images", "--at-risk", image.name)
    except CommandError as error:
        return int(re.search(r"exit status (\d+)", str(error))[1]), str(error)


@pytest.mark.both_containerds
async def test_the_check_fails_while_a_runtime_ignores_the_mirror_or_a_holder_is_cut_off(lab):
    registry = await lab.add_registry()
    image = await registry.publish("team/app:v1")
    holder, other = await start_agents(await lab.add_nodes(2), registry)
    await holder.pull(image)

    async def passes():
        return (await check(holder, image))[0] == 0

    registry.forget()
    assert await passes()
    assert registry.exchanges == []

    other.node.add_registry(registry.name, registry.url)  # the agent does not see this directory
    for agent in (holder, other):
        code, said = await check(agent, image)
        assert (code, f"The runtime on {other.node.name} does not use the mirror" in said) == (1, True), said
    await other.configure_containerd()
    await until(passes)

    await drop(holder.node, "--dport", str(PEER_PORT))
    code, said = await check(other, image)
    assert (code, f"could not be checked: {holder.node.name}" in said) == (3, True), said
