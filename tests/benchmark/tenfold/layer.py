"""Five nodes pull an image with a layer of `--size` MB at once. Before that, a node without the mirror pulls it alone.

No pull may fail, and the registry must send about one copy to the five. The scene needs six times the layer's size in
the temporary directory.
"""

import asyncio
import time

from tests.benchmark.figures import figure
from tests.benchmark.tenfold.images import publish
from tests.benchmark.tenfold.pulls import PULL_S_MAX, Cost, errors, pull
from tests.integration.ordinary import NO_MIRROR, OrdinaryCluster
from tests.lab.control_group import cpu_s
from tests.lab.hosted_registry import LOGIN

NODES = 5
SIZE = 5000
OPTIONS = {"has_own_disk": True}
COPIES_MAX = 1.05


async def play(cluster: OrdinaryCluster, size: int) -> list[str]:
    registry = cluster.registry
    [control] = await cluster.add_nodes(side=NO_MIRROR)
    image = await asyncio.to_thread(publish, registry, "model", [size * 10**6])
    figure("without the mirror, one node", await control.pull(image.name, auth=LOGIN, timeout_s=PULL_S_MAX), "s")
    figure("without the mirror: CPU of containerd", cpu_s(control.containerd.pid), "s")
    registry.forget()
    costs = {agent.node.name: Cost(agent) for agent in cluster.agents}
    began = time.monotonic()
    pulls = await asyncio.gather(*(pull(agent.node, image.name) for agent in cluster.agents))
    figure("with the mirror, the last of five", max(each.ended_at for each in pulls) - began, "s")
    copies = registry.copies(image)
    figure("copies from the registry", copies, "", COPIES_MAX)
    for name, cost in costs.items():
        cost.print(f"the agent of {name}")
    return errors(pulls) + ([f"the registry sent {copies:.2f} copies"] if copies > COPIES_MAX else [])
