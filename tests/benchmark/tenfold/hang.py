"""`--size` pulls wait on one node while the registry hangs for `HANG_S`. Then it answers all that it has held.

Another node has half of the images. A node without the mirror plays the same scene afterwards. No pull may fail.

containerd pulls without its transfer service, which cannot handle so many pulls (see the scene `containerd`).
"""

import asyncio
import time
from statistics import median

from tests.benchmark.figures import figure
from tests.benchmark.tenfold.images import publish
from tests.benchmark.tenfold.pulls import Cost, errors, hold, pull_all
from tests.integration.ordinary import NO_MIRROR, OrdinaryCluster
from tests.lab import Node
from tests.lab.hosted_registry import HostedRegistry

NODES = 2
SIZE = 200
OPTIONS = {"use_local_image_pull": True}
HANG_S = 30.0


async def play(cluster: OrdinaryCluster, size: int) -> list[str]:
    holder, agent = cluster.agents
    [control] = await cluster.add_nodes(side=NO_MIRROR)
    images = [publish(cluster.registry, f"app-{number}", [100_000, 20_000]) for number in range(size)]
    names = [each.name if number % 2 else each.pinned for number, each in enumerate(images)]
    await hold(holder, images[: size // 2])
    cost = Cost(agent)
    asyncio.get_running_loop().call_later(HANG_S, cost.print, "the agent, in the hang")
    faults = await _pull_in_hang(cluster.registry, agent.node, names, "with the mirror")
    cost.print("the agent, in all")
    print(*await _pull_in_hang(cluster.registry, control, names, "without"), sep="\n")
    return faults


async def _pull_in_hang(registry: HostedRegistry, node: Node, names: list[str], side: str) -> list[str]:
    registry.forget()
    with registry.front.holding(), registry.tokens.holding():
        pulling = asyncio.create_task(pull_all(node, names))
        await asyncio.sleep(HANG_S)
    recovered_at = time.monotonic()
    pulls = await pulling
    seconds = [each.ended_at - recovered_at for each in pulls]
    figure(f"{side}: half have ended, after the recovery", median(seconds), "s")
    figure(f"{side}: all have ended", max(seconds), "s")
    figure(
        f"{side}: requests to the registry and for tokens", len(registry.front.requests + registry.tokens.requests), ""
    )
    return errors(pulls)
