"""Everyday pulls from a distant registry, with and without the mirror.

    python -m tests.benchmark.everyday [--ms 20,100] [--runs 3] [--scenes one,small,ordinary] [--against COMMIT]
        [--private] [--plain]

Each side has two nodes of the ordinary cluster, and the sides take turns. Every packet to the registry, its token
server and its blob store is delayed. Before a pull, the registry closes all connections, as if the agent had been idle.

`--against` adds the agents of another commit as a further side, and `--plain` those with `encrypt = false`. The CPU
time is that of the agent on the pulling node.
"""

import argparse
import asyncio
import os
import time
from collections import defaultdict
from contextlib import AsyncExitStack
from statistics import median

from mirror.pull.policy import TAG_MOMENT_S
from tests.benchmark.delay_line import delayed
from tests.benchmark.ordinary_images import ORDINARY_COUNT, build_ordinary
from tests.integration.ordinary import CHECKOUT, NO_MIRROR, OrdinaryCluster
from tests.lab import Lab
from tests.lab.control_group import cpu_s
from tests.lab.fetch_containerd import fetch, version
from tests.lab.hosted_registry import LOGIN, HostedRegistry
from tests.lab.images import build_attested

LAYERS_KB = 3400, 1800, 1, 1, 1, 1, 1, 90, 700, 5000, 30, 200
SMALL_LAYERS_KB = 600, 1, 40, 1500, 1, 100
KINDS = "one", "small", "ordinary"
PLAIN = "plain"
BUILDS = 4
"""How many images are built at a time."""
TAIL_S = 0.3
"""How long after a pull the agent's CPU time still counts. It announces the last layers then."""


async def publish(lab: Lab, registry: HostedRegistry, name: str, build, content) -> str:
    """Push an image, and return its full name. A repository's images share the layers whose sizes are equal."""
    layout = lab.directory / "images" / name.partition(":")[0]
    await asyncio.to_thread(build, layout, "latest", name.partition(":")[0], content)
    await registry.push(layout, "latest", name)
    return f"{registry.name}/{name}"


async def create_scenes(
    lab: Lab, registry: HostedRegistry, kind: str, repository: str, count: int
) -> dict[str, tuple[int, list[str]]]:
    """Return the scenes of a kind in their order, each with the node that pulls and its images."""

    def attested(name: str, layers_kb):
        return publish(lab, registry, name, build_attested, [1000 * each for each in layers_kb])

    if kind == "one":
        first = await attested(f"{repository}:v1", LAYERS_KB)
        second = await attested(f"{repository}:v2", [*LAYERS_KB[:-1], LAYERS_KB[-1] + 1])
        return {
            "a new image": (0, [first]),
            "a new version": (0, [second]),
            "Always": (0, [second]),
            "a second node": (1, [second]),
        }

    def numbered(number: int):
        name = f"{repository}-{number}:v1"
        is_small = kind == "small"
        return attested(name, SMALL_LAYERS_KB) if is_small else publish(lab, registry, name, build_ordinary, number)

    images, numbers = [], range(count if kind == "small" else ORDINARY_COUNT)
    for first in numbers[::BUILDS]:
        images += await asyncio.gather(*map(numbered, numbers[first : first + BUILDS]))
    return {f"{len(images)} {kind} images, new": (0, images), f"{len(images)} {kind}, second node": (1, images)}


async def pull(cluster: OrdinaryCluster, number: int, images: list[str], *, is_private: bool) -> tuple[float, float]:
    """Pull images at once on one node. Return the seconds, and the CPU seconds of the node's agent."""

    def used_s() -> float:
        return cpu_s(cluster.agents[number].process.pid) if cluster.agents else 0.0

    await asyncio.sleep(TAG_MOMENT_S)  # so that the pull joins no test of the previous scene
    for server in (cluster.registry.front, cluster.registry.tokens, cluster.registry.blobs):
        await server.start()
    began, used_before = time.monotonic(), used_s()
    await asyncio.gather(
        *(cluster.nodes[number].pull(each, auth=LOGIN if is_private else None, timeout_s=600) for each in images)
    )
    seconds = time.monotonic() - began
    await asyncio.sleep(TAIL_S)
    return seconds, used_s() - used_before


async def measure(round_trip_ms: float, options: argparse.Namespace) -> None:
    results, loads = defaultdict(lambda: defaultdict(list)), []
    async with Lab.open() as lab, HostedRegistry.open(lab) as registry, AsyncExitStack() as stack:
        warm_up, clusters = await publish(lab, registry, "lib/warm-up:v1", build_attested, [1000]), {}
        for side in filter(None, (NO_MIRROR, CHECKOUT, options.plain and PLAIN, options.against)):
            runs = {"chart_set": ("encrypt=false",)} if side == PLAIN else {"side": side}
            clusters[side] = OrdinaryCluster(lab, registry, stack, runs | {"disk_percent": 70})
            for node in await clusters[side].add_nodes(2):
                await node.pull(warm_up)
        async with delayed(lab, round_trip_ms):
            for run in range(options.runs):
                for kind in options.scenes.split(","):
                    sides = list(clusters)
                    sides = sides[run % len(sides) :] + sides[: run % len(sides)]
                    if options.private:
                        registry.hide(f"lib/{kind}{run}")
                    scenes = await create_scenes(lab, registry, kind, f"lib/{kind}{run}", options.images)
                    for scene, (number, images) in scenes.items():
                        for side in sides:
                            seconds, used_s = await pull(clusters[side], number, images, is_private=options.private)
                            results[scene][side].append((seconds, used_s))
                            print(f"{scene}, {side}: {seconds:.2f} s, {used_s:.2f} CPU-s", flush=True)
                            loads.append(os.getloadavg()[0])
    print(f"\n{round_trip_ms:g} ms, containerd {version()}, load {min(loads):.0f} to {max(loads):.0f}")
    print(f"{'':28}{'side':>10}{'seconds':>24}{'CPU-s of the agent':>24}")
    for scene, by_side in results.items():
        for side in filter(by_side.get, clusters):
            columns = [*zip(*by_side[side], strict=True)][: 1 if side == NO_MIRROR else 2]
            cells = (f"{median(each):.2f} ({min(each):.2f}-{max(each):.2f})" for each in columns)
            print(f"{scene:28}{side:>10}" + "".join(f"{cell:>24}" for cell in cells), flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ms", default="20,100", help="the round trips to the registry [%(default)s]")
    parser.add_argument("--runs", type=int, default=3, help="[%(default)s]")
    parser.add_argument(
        "--scenes", default=",".join(KINDS), help="one image, many small or ordinary ones [%(default)s]"
    )
    parser.add_argument("--images", type=int, default=30, help="how many small images are pulled at once [%(default)s]")
    parser.add_argument("--against", metavar="COMMIT", help="also pull with this commit's agents")
    parser.add_argument("--private", action="store_true", help="the images need a login, which each pull has")
    parser.add_argument("--plain", action="store_true", help="also pull with agents that do not encrypt")
    parser.add_argument("--containerd", help="bookworm, trixie, forky or newest [the lab's default]")
    arguments = parser.parse_args()
    if not set(arguments.scenes.split(",")) <= set(KINDS):
        parser.error(f"--scenes takes some of {','.join(KINDS)}")
    if arguments.containerd:
        os.environ["PATH"] = f"{fetch(arguments.containerd)}{os.pathsep}{os.environ['PATH']}"
    for ms in arguments.ms.split(","):
        asyncio.run(measure(float(ms), arguments))
