"""Times a pull whose only holder has just failed while the agent cannot reach the registry, beside an earlier commit.

    python -m tests.benchmark.lost_holder [--commit COMMIT]

An agent waits for a holder that is only busy. This shows what that costs if the holder will never answer. The pull has
to succeed if the runtime reaches the registry, and fails otherwise. Needs root and the lab's tools.
"""

import argparse
import asyncio
import time
from itertools import product

from mirror.p2p.peers.health import TIMING
from tests.integration.ordinary import CHECKOUT, LAST_RELEASE, ordinary_cluster
from tests.lab import Lab, PullError
from tests.lab.process import run

MB = 1_000_000
FAULTS = "crashed", "unplugged", "frozen"


async def measure(side: str, fault: str, *, agent_only: bool) -> str:
    async with Lab.open() as lab, ordinary_cluster(lab, side=side) as cluster:
        holder, other = cluster.agents
        image = await cluster.registry.publish("team/app:v1", [10 * MB, MB])
        await holder.pull(image)
        await asyncio.sleep(TIMING.lag_memory_s)  # an agent that has just lagged waits longer for all peers
        async with cluster.registry.front.failing("refused", agent_only=agent_only):
            if fault == "crashed":
                await holder.process.kill()
            elif fault == "unplugged":
                await run("ip", "link", "set", holder.node.link, "down")
            else:
                holder.process.pause()
            began = time.monotonic()
            try:
                return f"{await other.node.pull(image.pinned):.1f} s"
            except PullError:
                return f"fails after {time.monotonic() - began:.1f} s"
            finally:
                await holder.process.kill()


async def main(commit: str) -> None:
    print(f"| the holder is | the registry refuses | {CHECKOUT} | {commit[:8]} |\n|---|---|---|---|")
    for agent_only, fault in product((True, False), FAULTS):
        times = [await measure(side, fault, agent_only=agent_only) for side in (CHECKOUT, commit)]
        print(f"| {fault} | {'only the agent' if agent_only else 'all clients'} | {' | '.join(times)} |", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commit", default=LAST_RELEASE, help="compare with the agents of this commit")
    asyncio.run(main(parser.parse_args().commit))
