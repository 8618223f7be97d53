"""Broken and silent handshakes on the client port and the peer port of real agents."""

import sys
from pathlib import Path

from mirror.core.http_server.request_limits import REQUEST_S_MAX
from tests.integration.agents import CLIENT_PORT, PEER_PORT, Agent, start_agents
from tests.lab.process import Process
from tests.waiting import until

COUNT = 25
PROGRAM = Path(__file__).with_name("unfinished_handshakes.py")


async def open_connections(agent: Agent) -> Process:
    ports = f"127.0.0.1:{CLIENT_PORT}", f"{agent.node.address}:{PEER_PORT}"
    process = agent.node.process("handshakes", [sys.executable, PROGRAM, str(COUNT), *ports])
    before = process.log()
    await process.start()
    await until(lambda: "connected" in process.log().removeprefix(before))
    return process


def descriptors(agent: Agent) -> int:
    return len(list(Path(f"/proc/{agent.process.pid}/fd").iterdir()))


async def test_unfinished_handshakes_delay_neither_a_pull_nor_a_stop_and_are_closed(lab):
    registry = await lab.add_registry()
    holder, other = await start_agents(await lab.add_nodes(2), registry)
    image = await registry.publish("lib/app:v1", [2_000_000])
    await holder.pull(image)
    before = descriptors(holder)
    for agent in (other, holder):
        await open_connections(agent)
    assert descriptors(holder) > before + 4 * COUNT

    await other.node.pull(image.name)
    assert descriptors(holder) > before + 4 * COUNT, "the pull has not waited for them to be closed"
    assert sum(map(registry.bytes_sent, image.layers())) == image.size()
    await until(lambda: descriptors(holder) < before + COUNT, 3 * REQUEST_S_MAX)

    await open_connections(holder)
    await holder.process.stop()
    assert "graceful shutdown" not in holder.process.log()
