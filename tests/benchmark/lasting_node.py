"""Measures how long a new lasting node needs until it holds all spare copies of many small images.

The baseline is the same scene with one image, so the difference is the cost per image. Each image has five layers of
10 kB. It needs what `tox -e integration` needs.

    python -m tests.benchmark.lasting_node [--images N] [--rounds N]
"""

import argparse
import asyncio
import time

from tests.integration.agents import ROUTER_PORT, Agent, all_joined
from tests.lab import Lab
from tests.support.workload_lists import write_list
from tests.waiting import until


async def measure(count: int, rounds: int) -> None:
    """Let each round's new node replace the previous one, and print the time from its agent's start."""
    async with Lab.open() as lab:
        registry, nodes, listed = await lab.add_registry(), await lab.add_nodes(rounds + 1), lab.directory / "list.json"
        images = [await registry.publish(f"team/app{number}:1", range(10_000, 10_005)) for number in range(count)]
        write_list(listed, [each.name for each in images])
        flags = ["--prefetch-copies=1", "--prefetch-copies-nodes=*", f"--prefetch-workloads-file={listed}"]
        seeds = ",".join(f"{each.address}:{ROUTER_PORT}" for each in nodes)
        old, *successors = (Agent(each, seeds, [registry], (*flags, "--disk-free-min=0")) for each in nodes)
        await old.start()
        await old.configure_containerd()
        for image in images:
            await old.pull(image)
        for new in successors:
            await new.start()
            started_at = time.monotonic()
            await new.configure_containerd()
            await all_joined([old, new])
            await until(lambda old=old, new=new: holds_all(old, new.node.name, count), 900)
            print(f"{count} images: {time.monotonic() - started_at:.0f} s", flush=True)
            await old.process.stop()
            old = new


async def holds_all(agent: Agent, node: str, count: int) -> bool:
    """Whether an agent's outage check says that a node has all images."""
    await asyncio.sleep(1)
    report = await agent.ask("running")
    return report["covered"] == count and any(each["missing_copies"].get(node) == 0 for each in report["space"])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="How long a new lasting node copies.")
    parser.add_argument("--images", type=int, default=100, help="[default: %(default)s]")
    parser.add_argument("--rounds", type=int, default=2, help="[default: %(default)s]")
    options = parser.parse_args()
    for count in (1, options.images):
        asyncio.run(measure(count, options.rounds))
