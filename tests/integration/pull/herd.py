"""Nodes with real containerds and agents that pull one image at the same moment."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from tests.integration.agents import Agent
from tests.lab import Image, Login, Node, Registry
from tests.lab.process import run

MEGABYTE = 1_000_000
ALICE = Login("alice", "correct horse")
DOWNLINK_MBIT = 80


@dataclass
class Herd:
    registry: Registry
    nodes: list[Node]
    agents: list[Agent]

    async def pull(self, image: Image, name: str = "") -> None:
        """Pull on all nodes at the same time, and assert that each ends with the right image."""
        auth = (ALICE.username, ALICE.password) if self.registry.login else None
        await asyncio.gather(*(node.pull(name or image.name, auth=auth) for node in self.nodes))
        assert [node.content() for node in self.nodes] == [image.objects()] * len(self.nodes)

    def copies(self, image: Image, client: str = "") -> float:
        """Return how many copies of the image the registry sent, to all clients or to those whose name starts with
        `client`.
        """
        sent = {str(digest) for digest in image.objects()}
        bytes_sent = sum(
            exchange.body_bytes
            for exchange in self.registry.exchanges
            if exchange.path.rpartition("/")[2] in sent and exchange.client.startswith(client)
        )
        return bytes_sent / image.size()

    async def slow_down(self, *, default_tcp: bool = False) -> None:
        """Limit the nodes' downlinks, so that a pull takes seconds."""
        limit = ("rate", f"{DOWNLINK_MBIT}mbit", "burst", "200kb", "latency", "50ms")
        # With BBR or with lost packets, one connection can starve. The agent then leaves it, which costs extra bytes.
        fair = ("net.ipv4.tcp_congestion_control=reno", "net.ipv4.tcp_rmem=4096 131072 131072")
        for node in self.nodes:
            if not default_tcp:
                await node.run("sysctl", "-qw", *fair)
            await run("tc", "qdisc", "add", "dev", node.link, "root", "tbf", *limit)

    async def leader(self, but: Sequence[Agent] = ()) -> Agent:
        """Wait until an agent that is not in `but` downloads a large object from the registry, and return it."""
        async with asyncio.timeout(20):
            while True:
                for agent in self.agents:
                    if agent not in but and await agent.metric("skvaller_upstream_bytes_total") > MEGABYTE:
                        return agent
                await asyncio.sleep(0.05)
