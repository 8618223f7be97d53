"""A node with very many objects and little CPU starts like any other."""

import asyncio
import hashlib
import re
from pathlib import Path

import pytest

from mirror.p2p.cluster.advertisement_limit import ELEMENTS_MAX
from tests.integration.agents import Agent
from tests.lab import Lab, Node
from tests.lab.control_group import cpu_s, cpu_share
from tests.waiting import until

pytestmark = pytest.mark.timeout(400)

OBJECTS = 100_000
CPU = 0.05
"""The share of a core for each agent, as the chart requests it."""
LISTED_S_MAX = 200
"""It only catches a hang."""
SCRAPE_INTERVAL_S = 5
"""Scrapes without a pause would use much of the agent's share of a core."""
BYTES_EACH_MAX = 1500
"""The memory per object, for the index, the store's own list, and the keys that are not advertised."""


def agent_with(node: Node, objects: int) -> Agent:
    blobs = node.directory / "content" / "blobs" / "sha256"
    blobs.mkdir(parents=True)
    for number in range(objects):
        (blobs / hashlib.sha256(b"%d" % number).hexdigest()).touch()
    return Agent(node, "", [], ("--containerd-content-dir", node.directory / "content"))


def pid_of(agent: Agent) -> int:
    assert agent.process.pid is not None
    return agent.process.pid


def memory_bytes(agent: Agent) -> int:
    status = Path(f"/proc/{agent.process.pid}/status").read_text()
    return int(re.findall(r"VmRSS:\s+(\d+) kB", status)[0]) * 1024


async def cpu_until_ready_s(agent: Agent) -> float:
    """Return the CPU time that the agent uses until it responds."""

    async def ready() -> bool:
        assert agent.process.running, agent.process.log()
        return await agent.fetch("metrics") is not None

    await until(ready, 120)
    return cpu_s(pid_of(agent))


async def test_a_store_of_100_000_objects_delays_no_start_and_wakes_no_watchdog(lab: Lab) -> None:
    nodes = await lab.add_machines(2)
    empty, full = agents = [agent_with(node, objects) for node, objects in zip(nodes, (0, OBJECTS), strict=True)]
    for agent in agents:
        await agent.process.start()
    with cpu_share(pid_of(empty), CPU), cpu_share(pid_of(full), CPU):
        empty_s, full_s = await asyncio.gather(*map(cpu_until_ready_s, agents))
        assert full_s < 1.3 * empty_s

        async def listed() -> bool:
            await asyncio.sleep(SCRAPE_INTERVAL_S)
            assert full.process.running, full.process.log()
            return await full.metric("skvaller_gossip_keys") >= ELEMENTS_MAX  # the agent also has a few flags

        await until(listed, LISTED_S_MAX)
        assert await full.metric("skvaller_gossip_refused_keys_total") == OBJECTS - ELEMENTS_MAX
    assert "watchdog" not in full.process.log()
    assert memory_bytes(full) - memory_bytes(empty) < OBJECTS * BYTES_EACH_MAX
