"""Counts the copies of rollouts on full links with the machine's default TCP, beside an earlier commit.

    python -m tests.benchmark.full_links [--commit COMMIT] [--runs 10]

Six nodes in two zones pull three layers at 80 Mbit/s, through queues without fair scheduling. One connection can starve
there, and the agent then replaces it. The two clusters take turns. Needs root and the lab's tools.
"""

import argparse
import asyncio

from tests.integration.agents import start_agents
from tests.integration.ordinary import CHECKOUT, LAST_RELEASE, code_of
from tests.integration.pull.herd import MEGABYTE, Herd
from tests.lab import Lab


async def main(options: argparse.Namespace) -> None:
    async with Lab.open() as lab:
        registry, herds = await lab.add_registry(), {}
        for side in (CHECKOUT, options.commit):
            nodes = await lab.add_nodes(6)
            agents = await start_agents(nodes, registry, zones=2, within_s=240, code=code_of(side))
            herds[side] = Herd(registry, nodes, agents)
            await herds[side].slow_down(default_tcp=True)
        for run in range(options.runs):
            image = await registry.publish(f"lib/app{run}:v1", [20 * MEGABYTE, 12 * MEGABYTE, 9 * MEGABYTE])
            for side, herd in herds.items():
                registry.forget()
                seconds = max(await asyncio.gather(*(node.pull(image.name) for node in herd.nodes)))
                print(f"{side[:8]}: {herd.copies(image):.2f} copies in {seconds:.1f} s", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commit", default=LAST_RELEASE, help="compare with the agents of this commit")
    parser.add_argument("--runs", type=int, default=10)
    asyncio.run(main(parser.parse_args()))
