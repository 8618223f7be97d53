"""Everyday pulls from a distant registry, with and without the mirror.

    python -m tests.benchmark.everyday [--ms 20,100] [--runs 3] [--images 30] [--containerd forky]

Each side has two nodes of the ordinary cluster, and the sides take turns. Every packet to the registry, its token
server and its blob store is delayed. Before a pull, the agent has been idle for so long that no connection is open.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from collections import defaultdict
from statistics import median

from tests.benchmark.delay_line import delayed
from tests.integration.ordinary import CHECKOUT, NO_MIRROR, OrdinaryCluster, ordinary_cluster
from tests.lab import Lab
from tests.lab.fetch_containerd import fetch, version
from tests.lab.images import build_attested

LAYERS_KB = 3400, 1800, 1, 1, 1, 1, 1, 90, 700, 5000, 30, 200
SMALL_LAYERS_KB = 600, 1, 40, 1500, 1, 100
IDLE_S = 16.0


async def publish(cluster: OrdinaryCluster, repository: str, tag: str, layers_kb) -> str:
    """Push an image, and return its name. A repository's images share the layers whose sizes are equal."""
    layout, sizes = cluster.lab.directory / "images", [1000 * each for each in layers_kb]
    await asyncio.to_thread(build_attested, layout, "latest", repository, sizes)
    await cluster.registry.push(layout, "latest", f"{repository}:{tag}")
    return f"{cluster.registry.name}/{repository}:{tag}"


async def create_scenes(cluster: OrdinaryCluster, repository: str, count: int) -> dict[str, tuple[int, list[str]]]:
    """Return the scenes in their order, each with the node that pulls and its images."""
    first = await publish(cluster, repository, "v1", LAYERS_KB)
    second = await publish(cluster, repository, "v2", [*LAYERS_KB[:-1], LAYERS_KB[-1] + 1])
    many = [await publish(cluster, f"{repository}-{number}", "v1", SMALL_LAYERS_KB) for number in range(count)]
    return {
        "a new image": (0, [first]),
        "a new version": (0, [second]),
        "Always": (0, [second]),
        "a second node": (1, [second]),
        f"{count} new images at once": (0, many),
        "the same on a second node": (1, many),
    }


async def measure(round_trip_ms: float, runs: int, count: int) -> None:
    seconds, loads = defaultdict(lambda: defaultdict(list)), []
    async with Lab.open() as lab, ordinary_cluster(lab, 0, disk_percent=70) as cluster:
        sides = {side: await cluster.add_nodes(2, side=side) for side in (NO_MIRROR, CHECKOUT)}
        warm_up = await publish(cluster, "lib/warm-up", "v1", [1])
        for node in cluster.nodes:
            await node.pull(warm_up)
        async with delayed(lab, round_trip_ms):
            for run in range(runs):
                for scene, (number, images) in (await create_scenes(cluster, f"lib/app{run}", count)).items():
                    await asyncio.sleep(IDLE_S)
                    for side in sorted(sides, reverse=bool(run % 2)):
                        began = time.monotonic()
                        await asyncio.gather(*(sides[side][number].pull(each, timeout_s=300) for each in images))
                        seconds[scene][side].append(time.monotonic() - began)
                        print(f"{scene}, {side}: {seconds[scene][side][-1]:.2f} s", flush=True)
                        loads.append(os.getloadavg()[0])
    print(f"\n{round_trip_ms:g} ms, containerd {version()}, load {min(loads):.0f} to {max(loads):.0f}")
    print(f"{'seconds':28}{'without the mirror':>24}{'with the mirror':>24}")
    for scene, by_side in seconds.items():
        cells = (f"{median(each):.2f} ({min(each):.2f}-{max(each):.2f})" for each in map(by_side.get, sides))
        print(f"{scene:28}" + "".join(f"{cell:>24}" for cell in cells), flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ms", default="20,100", help="the round trips to the registry [%(default)s]")
    parser.add_argument("--runs", type=int, default=3, help="[%(default)s]")
    parser.add_argument("--images", type=int, default=30, help="how many are pulled at once [%(default)s]")
    parser.add_argument("--containerd", help="trixie, forky or newest [the one on PATH]")
    options = parser.parse_args()
    if options.containerd:
        os.environ["PATH"] = f"{fetch(options.containerd)}{os.pathsep}{os.environ['PATH']}"
    for ms in options.ms.split(","):
        asyncio.run(measure(float(ms), options.runs, options.images))
