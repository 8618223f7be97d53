"""Rollouts in pieces on real containerds, also next to agents without pieces and with a node that sends wrong ones."""

import asyncio
import re
from typing import TYPE_CHECKING

import pytest

from tests.integration.agents import ROUTER_PORT, Agent, all_met, all_see, start_agents
from tests.integration.pull.rollouts import copies, pull_everywhere, registry_overtook
from tests.lab.node import PullError
from tests.lab.process import run
from tests.lifecycle.versions import V0_16, change, eager, source
from tests.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from tests.lab import Lab, Node

MEGABYTE = 1_000_000
LIMIT = ("rate", "300mbit", "burst", "200kb", "latency", "20ms")
FILE, RIGHT = "core/content/source.py", "chunk = FileChunk(self.descriptor, self.positions.start,"
WRONG = f"""if len(self.positions) > 1_000_000:
            yield b"wrong"
            self.positions = self.positions[5:]
        {RIGHT}"""
"""A patch that imitates a disk that returns wrong bytes. The store would notice if the test wrote to its file."""
UPDATED_S = 5.0


async def slow_down(nodes: list[Node]) -> None:
    """Limit the nodes' downlinks, so that a pull takes seconds."""
    for node in nodes:
        await run("tc", "qdisc", "add", "dev", node.link, "root", "tbf", *LIMIT)


async def test_a_small_zone_without_chains_exchanges_pieces(lab: Lab) -> None:
    registry, nodes = await lab.add_registry(), await lab.add_nodes(7)
    image = await registry.publish("lib/app:v1", [20 * MEGABYTE])
    await nodes[0].pull(image.name)
    agents = await start_agents(nodes, registry, extra=("--chains", "no", "--upload-rate", "4M"))
    await all_see(agents, image.objects(), "n1")
    await pull_everywhere(nodes[1:], image)
    assert copies(registry, image) <= 1.05
    assert any("in pieces from byte" in agent.process.log() for agent in agents), "no agent took pieces"


async def test_agents_with_and_without_pieces_share_a_rollout(lab: Lab, tmp_path: Path) -> None:
    registry = await lab.add_registry()
    nodes = await lab.add_nodes(6)
    code = eager(tmp_path)
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes[:3])
    agents = [
        Agent(node, seeds, [registry], ("--pieces", "no" if number % 2 else "yes"), code)
        for number, node in enumerate(nodes)
    ]
    await asyncio.gather(*(agent.start() for agent in agents))
    for agent in agents:
        await agent.configure_containerd()
    await all_met(agents)
    await slow_down(nodes)
    image = await registry.publish("lib/app:v1", [140 * MEGABYTE, 40 * MEGABYTE])
    await nodes[0].pull(image.name)
    await all_see(agents, image.objects(), "n1")
    registry.forget()
    await pull_everywhere(nodes, image)
    assert copies(registry, image) <= (1.05 if registry_overtook(agents) else 0.05)
    assert any("in pieces from byte" in agent.process.log() for agent in agents), "no agent took pieces"


async def test_the_herd_command_shows_a_nodes_progress_and_the_source_of_its_pieces(lab: Lab, tmp_path: Path) -> None:
    registry, (uploader, downloader) = await lab.add_registry(), await lab.add_nodes(2)
    image = await registry.publish("lib/app:v1", [30 * MEGABYTE])
    [layer] = image.layers()
    await uploader.pull(image.name)
    code = eager(tmp_path, 256 * 1024)
    agents = await start_agents([uploader, downloader], registry, extra=("--upload-rate", "1M"), code=code)
    await all_see(agents, [layer], uploader.name)

    async def shown() -> bool:
        printed = await agents[0].command("herd", str(layer), "--registry", registry.name)
        return bool(re.search(rf"{downloader.name} .*[1-9].* of 30.* in pieces from {uploader.name}", printed))

    async with asyncio.TaskGroup() as tasks:
        pulling = tasks.create_task(downloader.pull(image.name))
        await until(shown)
        pulling.cancel()


@pytest.mark.timeout(400)  # each agent is updated only when no pull runs on its node
async def test_no_pull_fails_or_uses_the_registry_while_agents_are_updated_to_use_pieces(
    lab: Lab, tmp_path: Path
) -> None:
    registry = await lab.add_registry()
    nodes = await lab.add_nodes(4)
    older, today = source(V0_16, tmp_path), eager(tmp_path / "today")
    agents = await start_agents(nodes, registry, code=older)
    await slow_down(nodes)
    image = await registry.publish("lib/app:v1", [140 * MEGABYTE])
    keeping, pulling = nodes[:2], nodes[2:]
    for node in keeping:
        await node.pull(image.name)
    [layer] = image.layers()
    await all_see(agents, image.objects(), "n1", "n2")
    registry.forget()
    free, updated, pulls = {node.name: asyncio.Lock() for node in nodes}, asyncio.Event(), 0

    async def pull(node: Node) -> None:
        nonlocal pulls
        while not updated.is_set():
            async with free[node.name]:
                await node.pull(image.name)
                assert image.objects() <= node.content()
                await node.remove(image.name)
                pulls += 1
            await asyncio.sleep(0)

    async def update() -> None:
        for agent in agents:
            async with free[agent.node.name]:  # otherwise its runtime would rightly fall back to the registry
                await agent.update(today)
                await all_met(agents)
            await all_see(agents, [layer], "n1", "n2", only=False)  # before the next holder restarts
        await asyncio.sleep(UPDATED_S)
        await until(
            lambda: any("in pieces from byte" in agent.process.log() for agent in agents), 120
        )  # two pulls overlap
        updated.set()

    await asyncio.gather(update(), *map(pull, pulling))
    assert pulls >= len(nodes)
    assert copies(registry, image) == 0


async def test_wrong_pieces_fail_one_pull_and_their_uploader_is_not_used_again(lab: Lab, tmp_path: Path) -> None:
    registry = await lab.add_registry()
    nodes = await lab.add_nodes(2)
    right, wrong = eager(tmp_path / "right"), eager(tmp_path / "wrong")
    change(wrong / "mirror" / FILE, RIGHT, WRONG)
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes)
    agents = [Agent(nodes[0], seeds, [registry], code=right), Agent(nodes[1], seeds, [registry], code=wrong)]
    await asyncio.gather(*(agent.start() for agent in agents))
    for agent in agents:
        await agent.configure_containerd()
    await all_met(agents)
    image = await registry.publish("lib/app:v1", [140 * MEGABYTE])
    await nodes[1].pull(image.name)
    [layer] = image.layers()
    await all_see(agents[:1], image.objects(), "n2")
    registry.forget()
    with pytest.raises(PullError):
        await nodes[0].pull(image.name)
    assert registry.bytes_sent(layer) == 0, "the bytes came from the other node"
    await nodes[0].back_off()
    await nodes[0].pull(image.name)
    assert image.objects() <= nodes[0].content()

    async def blamed() -> bool:
        return f"n2 gave wrong bytes for {layer}" in agents[0].process.log()

    await until(blamed)
