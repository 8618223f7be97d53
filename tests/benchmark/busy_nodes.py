"""Busy nodes: agents with the CPU that the chart requests pull the same new images at once, as a new node pool does.

    python -m tests.benchmark.busy_nodes [--nodes N] [--images N] [--cpu SHARE] [--code DIRECTORY] [--logs DIRECTORY]

Nothing fails, so the registry should send each layer once and no peer should be reported as down. Each node is a
network namespace, and its agent is limited by a control group. The clients behave like a runtime
(`tests.benchmark.herd_client`) and are not limited. Needs root and the lab's tools. Exits with 1 if a budget is missed.
"""

import argparse
import asyncio
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import orjson

from mirror.p2p.coordination.claims import YOUNG_S
from tests.benchmark.figures import figure
from tests.integration.agents import CLIENT_PORT, ROOT, ROUTER_PORT, Agent, all_met
from tests.lab import Lab
from tests.lab.control_group import cpu_share

LAYERS = [1_500_000] * 3
COPIES_MAX = 1.1
READY_S = 180.0
START_S = 3.0
"""How long the clients get to start, so that all pull at the same moment."""
CLIENTS = """
import sys
from concurrent.futures import ThreadPoolExecutor
from tests.benchmark.herd_client import main
mirror, registry, start, *repositories = sys.argv[1:]
with ThreadPoolExecutor(len(repositories)) as threads:
    list(threads.map(lambda repository: main(mirror, registry, repository, "v1", start), repositories))
"""


async def pull(agents, registry, repositories):
    """Pull all repositories on all nodes at once; returns each client's report."""
    client = (
        sys.executable,
        "-c",
        CLIENTS,
        f"http://127.0.0.1:{CLIENT_PORT}",
        registry.name,
        str(time.time() + START_S),
    )
    environment = {"PYTHONPATH": str(ROOT), "HERD_REGISTRY": registry.url}
    printed = await asyncio.gather(*(each.node.run(*client, *repositories, environment=environment) for each in agents))
    return [orjson.loads(line) for line in "".join(printed).replace("}", "}\n").splitlines() if line]


async def main(options):
    async with Lab.open() as lab:
        registry = await lab.add_registry()
        nodes = await lab.add_machines(options.nodes)
        repositories = [f"lib/app{number}" for number in range(options.images)]
        images = [await registry.publish(f"{repository}:v1", LAYERS) for repository in repositories]
        await registry.publish("lib/warm:v1", LAYERS)
        seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes)
        agents = [
            Agent(
                node,
                seeds,
                [registry],
                ("--store", "oci-layout", "--layout-dir", node.directory / "layout"),
                options.code,
            )
            for node in nodes
        ]
        await asyncio.gather(*(agent.start(READY_S) for agent in agents))
        await all_met(agents, READY_S)
        await asyncio.sleep(YOUNG_S - START_S)
        await pull(agents, registry, ["lib/warm"])
        with ExitStack() as limits:
            for agent in agents:
                limits.enter_context(cpu_share(agent.process.pid, options.cpu))
            pulls = await pull(agents, registry, repositories)
        logs = [(node.directory / "agent.log").read_text() for node in nodes]
        escaped = sum([await agent.metric("skvaller_herd_total", role="escaped") for agent in agents])
        layers = {digest: size for image in images for digest, size in image.layers().items()}
        copies = sum(map(registry.bytes_sent, layers)) / sum(layers.values())
    if options.logs:
        for agent, log in zip(agents, logs, strict=True):
            (options.logs / f"{agent.node.name}.log").write_text(log)
    down = sum(log.count("is not asked until") for log in logs)
    figure("copies of each layer from the registry", copies, "", COPIES_MAX)
    figure("times that a healthy peer was reported as down", down, "", 0)
    figure("times that an agent gave up waiting for its peers", escaped, "")
    figure("requests that the clients sent to the registry themselves", sum(each["aside"] for each in pulls), "")
    figure("the slowest pull", max(each["took_s"] for each in pulls), "s")
    return copies <= COPIES_MAX and not down


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--images", type=int, default=10)
    parser.add_argument("--cpu", type=float, default=0.1, help="each agent's share of a core")
    parser.add_argument("--code", type=Path, default=ROOT, help="a checkout whose agents to run")
    parser.add_argument("--logs", type=Path, help="a directory for the agents' logs")
    sys.exit(not asyncio.run(main(parser.parse_args())))
