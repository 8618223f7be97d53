"""All nodes lose power in an outage. After the reboot, two nodes each pull `--size` images that only the third has.

One pulls by digest, and the other by tag. The holder's agent runs, but its containerd starts at the worst moment: when
the first lookup of a digest has just failed, and containerd repeats it for a blob. A failed pull is repeated after a
kubelet's first backoff, and must work then. The first attempt may fail with a 503, but not because of a wrong answer.
Without the mirror, no pull would work.
"""

import asyncio
import re
import time

from tests.benchmark.figures import figure
from tests.benchmark.tenfold.images import publish
from tests.benchmark.tenfold.pulls import errors, hold, pull
from tests.integration.ordinary import OrdinaryCluster
from tests.waiting import until

NODES = 3
SIZE = 30
BACKOFF_S = 10.0
SAVED_S = 6.0
"""The time in which agents save the registry's answers."""


async def play(cluster: OrdinaryCluster, size: int) -> list[str]:
    holder, by_digest, by_tag = cluster.agents
    registry = cluster.registry
    images = [publish(registry, f"app-{number}", [100_000, 20_000]) for number in range(size)]
    await hold(holder, images)
    await asyncio.sleep(SAVED_S)
    for server in (registry.front, registry.tokens, registry.blobs):
        await server.start(503)
    for agent in cluster.agents:
        await asyncio.gather(agent.process.kill(), agent.node.containerd.kill())
    await asyncio.gather(
        *(start() for each in (by_digest, by_tag) for start in (each.node.start, each.start)), holder.start()
    )

    async def start_holder() -> float:
        await until(lambda: re.search(r"manifest sha256:\w+: answered 503", by_digest.process.log()))
        await holder.node.start()
        return time.monotonic()

    starting = asyncio.create_task(start_holder())

    async def as_kubelet(node, name: str):
        if not (first := await pull(node, name)).error:
            return first, first
        await asyncio.gather(starting, asyncio.sleep(BACKOFF_S))
        return first, await pull(node, name)

    ready_at, *results = await asyncio.gather(
        starting,
        asyncio.gather(*(as_kubelet(by_digest.node, each.pinned) for each in images)),
        asyncio.gather(*(as_kubelet(by_tag.node, each.name) for each in images)),
    )
    faults = []
    for kind, attempts in zip(("by digest", "by tag"), results, strict=True):
        firsts, lasts = zip(*attempts, strict=True)
        figure(f"{kind}: pulls that failed once", sum(bool(each.error) for each in firsts), "")
        figure(f"{kind}: the last ends, after the holder is up", max(each.ended_at for each in lasts) - ready_at, "s")
        print(*errors(firsts), sep="\n")
        faults += errors(lasts) + errors([each for each in firsts if "503" not in each.error])
    return faults
