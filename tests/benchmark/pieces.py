"""Compares the cost of a rollout in pieces with the chain of a small zone.

    python -m tests.benchmark.pieces [--mbit N,N,...] [--megabytes N] [--takers N] [--rounds N]

One agent has a layer, and `--takers` others download it at the same moment, each over a link of `--mbit` in each
direction. Their clients are curl. For each speed and method it prints two medians: the slowest node's time in units of
F/u (the layer's time over one link), and the CPU of all agents per GB delivered. Needs root and the lab's tools.
"""

import argparse
import asyncio
import statistics
import time
from typing import TYPE_CHECKING

from mirror.core.oci import OCI_MANIFEST
from tests.benchmark.measure import Server
from tests.integration.agents import CLIENT_PORT, ROOT, ROUTER_PORT, Agent, all_met, all_see
from tests.lab import Lab
from tests.lab.links import limit
from tests.lab.process import run
from tests.lifecycle.versions import eager

if TYPE_CHECKING:
    from pathlib import Path

    from tests.lab import Image, Node, Registry

SEEN_S = 20.0
SETTLE_S = 6.0
"""The wait before measuring, so that an agent's startup work is not counted."""
FETCH_S = 300.0


async def measure(lab: Lab, registry: Registry, nodes: list[Node], image: Image, code: Path) -> tuple[float, float]:
    """Run one rollout with the agents of `code`. Return the slowest node's seconds, and the CPU-seconds per GB."""
    seeds = f"{nodes[0].address}:{ROUTER_PORT}"
    agents = []
    for number, node in enumerate(nodes):
        content = node.directory / "content"
        content.mkdir(exist_ok=True)
        keeps = ("--store", "oci-layout", "--layout-dir", node.directory / "layout", "--layout-bytes-max", "4G")
        extra = ("--containerd-content-dir", content) if number else keeps
        agents.append(Agent(node, seeds, [registry], [*extra, "--spool-bytes-max", "4G"], code))
    await asyncio.gather(*(agent.start() for agent in agents))
    await all_met(agents)
    [layer] = image.layers()
    await fetch(nodes[0], registry, f"manifests/{image.root.digest}")
    await fetch(nodes[0], registry, f"blobs/{layer}")
    await all_see(agents, [layer], nodes[0].name, within_s=SEEN_S)
    takers = nodes[1:]
    await asyncio.gather(*(fetch(node, registry, f"manifests/{image.root.digest}") for node in takers))
    await asyncio.sleep(SETTLE_S)
    servers = [Server(agent.node.name, 0, agent.process) for agent in agents]  # type: ignore[arg-type]
    before, began = sum(each.cpu_s() for each in servers), time.monotonic()
    await asyncio.gather(*(fetch(node, registry, f"blobs/{layer}") for node in takers))
    took_s, cpu_s = time.monotonic() - began, sum(each.cpu_s() for each in servers) - before
    await asyncio.gather(*(agent.process.stop() for agent in agents))
    return took_s, cpu_s / (len(takers) * image.layers()[layer] / 1e9)


async def fetch(node: Node, registry: Registry, path: str) -> None:
    """Download an object through the node's agent and discard it."""
    url = f"http://127.0.0.1:{CLIENT_PORT}/v2/lib/app/{path}?ns={registry.name}"
    command = ("curl", "--silent", "--fail", "--output", "/dev/null", "--header", f"Accept: {OCI_MANIFEST}", url)
    await run(*command, namespace=node.namespace, timeout_s=FETCH_S)


async def main(options: argparse.Namespace) -> None:
    """Measure the methods in turns, and print the medians."""
    async with Lab.open() as lab:
        registry = await lab.add_registry("registry.test")
        nodes = await lab.add_machines(1 + options.takers)
        image = await registry.publish("lib/app:v1", [options.megabytes * 1_000_000])
        print(f"{options.takers} nodes get {options.megabytes} MB that one node has")
        ways = {"chain": ROOT, "pieces": eager(lab.directory / "eager")}
        for mbit in map(int, options.mbit.split(",")):
            for node in nodes:
                await limit(node, mbit)
            figures: dict[str, list[tuple[float, float]]] = {way: [] for way in ways}
            for _ in range(options.rounds):
                for way, found in figures.items():
                    found.append(await measure(lab, registry, nodes, image, ways[way]))
            for node in nodes:
                await run("tc", "qdisc", "del", "dev", node.link, "root")
                await node.run("tc", "qdisc", "del", "dev", "eth0", "root")
            unit_s = options.megabytes * 8 / mbit
            for way, found in figures.items():
                took_s, cpu_s = (statistics.median(column) for column in zip(*found, strict=True))
                print(f"{mbit:6} Mbit/s, {way:8}{took_s / unit_s:8.2f} F/u{cpu_s:8.2f} CPU-s/GB", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mbit", default="1000,10000")
    parser.add_argument("--megabytes", type=int, default=500)
    parser.add_argument("--takers", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=3)
    asyncio.run(main(parser.parse_args()))
