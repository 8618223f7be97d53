"""The first pull of a large layer from a registry that limits each connection, beside a pull without the mirror.

    python -m tests.benchmark.large_layer [SCENE ...] [--runs N]

It runs on the ordinary cluster, with TLS, containerd 2 and default settings. The sides take turns, each run has new
nodes, and the figures are medians. Needs root and the lab's tools.
"""

import argparse
import asyncio
import os
import re
import time
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

import orjson

from mirror.p2p.coordination.claims import YOUNG_S
from tests.benchmark.rolling_update import PACKAGES, python_image
from tests.integration.agents import CLIENT_PORT
from tests.integration.ordinary import CHECKOUT, LAST_RELEASE, NO_MIRROR, OrdinaryCluster, ordinary_cluster
from tests.lab import Image, Lab, Node
from tests.lab.fetch_containerd import fetch
from tests.lab.links import limit

MB = 1_000_000
RANGES = {"concurrent_layer_fetch_buffer": 8 * 2**20, "max_concurrent_downloads": 8}
SIDES = {
    "direct": {"side": NO_MIRROR},
    "direct, 8 ranges": {"side": NO_MIRROR, **RANGES},
    "mirror": {"side": CHECKOUT},
    "mirror, 8 ranges": {"side": CHECKOUT, **RANGES},
    "mirror, 30 layers": {"side": CHECKOUT, "max_concurrent_downloads": 30},
    "last release": {"side": LAST_RELEASE},
}


class Scene(NamedTuple):
    """The first side is the baseline. Without `layers_mb`, the image is Python with some packages, in gzip."""

    layers_mb: tuple[int, ...]
    connection_mb_s: int
    sides: tuple[str, ...] = ("direct", "mirror")
    nodes: int = 1
    link_mbit: int = 0
    download_only: bool = False
    latency_ms: int = 0


WITH_RANGES = ("direct", "direct, 8 ranges", "mirror", "mirror, 8 ranges")
BESIDE_THE_RELEASE = ("direct", "direct, 8 ranges", "last release", "mirror")
SCENES = {
    "one": Scene((128,), 4, WITH_RANGES),
    "three": Scene((128,), 4, WITH_RANGES, nodes=3),
    "download": Scene((2000,), 70, download_only=True),
    "far": Scene((2000,), 100, BESIDE_THE_RELEASE, latency_ms=100),
    # The same bytes in flight at a fifth of the speed, for a machine whose cores would limit the scene `far`.
    "far-slowed": Scene((1000,), 20, BESIDE_THE_RELEASE, latency_ms=500),
    "link": Scene((200,), 70, ("last release", "mirror"), link_mbit=200),
    "small": Scene((10,) * 12, 10, ("last release", "mirror")),
    "python": Scene((), 70),
    "memory": Scene((70,) * 30, 3, ("mirror, 30 layers",)),
}


class Run(NamedTuple):
    """`copies` counts what the blob store wrote to its sockets, and `received` what crossed the nodes' links.

    `memory_mb` is the agent's peak resident memory plus the peak of its spool files in memory.
    """

    seconds: float
    copies: float
    received: float
    api_requests: int
    cpu_s_per_gb: float
    memory_mb: float


async def measure(name: str, scene: Scene, runs: int) -> None:
    """Print a table of one scene."""
    results: dict[str, list[Run]] = {side: [] for side in scene.sides}
    async with Lab.open() as lab, ordinary_cluster(lab, 0) as cluster:
        cluster.registry.connection_bytes_per_s = scene.connection_mb_s * MB
        cluster.registry.blob_latency_s = scene.latency_ms / 1000
        image = await publish(cluster, scene)
        for _ in range(runs):
            for side in scene.sides:
                results[side].append(await run(cluster, scene, side, image))
                print(f"{name}, {side}: {results[side][-1].seconds:.1f} s", flush=True)
    print(f"\n{name:18}{'sooner':>8}", *(f"{field:>12}" for field in Run._fields))
    baseline_s = median(each.seconds for each in results[scene.sides[0]])
    for side, each in results.items():
        medians = Run(*map(median, zip(*each, strict=True)))
        print(f"{side:18}{baseline_s / medians.seconds:8.2f}", *(f"{value:12.3f}" for value in medians), flush=True)


async def publish(cluster: OrdinaryCluster, scene: Scene) -> Image:
    if scene.layers_mb:
        return await cluster.registry.publish("team/app:v1", [size * MB for size in scene.layers_mb])
    image = await asyncio.to_thread(python_image, PACKAGES)
    await cluster.registry.push(image.layout, "app", "team/app:v1")
    return Image(f"{cluster.registry.name}/team/app:v1", image.root, image.layout)


async def run(cluster: OrdinaryCluster, scene: Scene, side: str, image: Image) -> Run:
    """Pull on new nodes, a second apart, and stop them. The time is that of the slowest pull."""
    nodes = await cluster.add_nodes(scene.nodes, **SIDES[side])
    pids = [agent.process.pid for agent in cluster.agents]
    for node in nodes if scene.link_mbit else ():
        await limit(node, scene.link_mbit)
    # Agents that have just started wait for an earlier leader, which those of a running cluster do not.
    await asyncio.gather(asyncio.to_thread(os.sync), asyncio.sleep(YOUNG_S if pids else 0))
    cluster.registry.forget()
    cpu_before = sum(map(cpu_s, pids))
    spooled = [0.0]
    sampling = asyncio.create_task(sample_spool(pids, spooled))
    if scene.download_only:
        seconds = await download(cluster, nodes[0], image)
    else:
        seconds = max(await cluster.roll_out(image, nodes, apart_s=1, timeout_s=600))
    sampling.cancel()
    received = sum(int(Path(f"/sys/class/net/{node.link}/statistics/tx_bytes").read_text()) for node in nodes)
    paths = [each.path for each in cluster.registry.front.requests]
    result = Run(
        seconds,
        cluster.registry.copies(image),
        received / len(nodes) / image.size(),
        sum(path.endswith(str(layer)) for path in paths for layer in image.layers()),
        (sum(map(cpu_s, pids)) - cpu_before) / len(nodes) / (image.size() / 1e9),
        max(map(peak_memory_mb, pids), default=0) + max(spooled),
    )
    await asyncio.gather(*(agent.process.stop() for agent in cluster.agents))
    await asyncio.gather(*(node.containerd.stop() for node in nodes))
    cluster.agents.clear()
    return result


async def download(cluster: OrdinaryCluster, node: Node, image: Image) -> float:
    """The seconds that curl takes for the layer."""
    registry, [layer] = cluster.registry, image.layers()
    token = orjson.loads(await node.run("curl", "-sf", f"{registry.tokens.url}/token?scope=repository:team/app:pull"))
    server = f"http://127.0.0.1:{CLIENT_PORT}" if cluster.agents else registry.url
    curl = ("curl", "-sSfL", "-o", os.devnull, "--oauth2-bearer", token["token"])
    began = time.monotonic()
    await node.run(*curl, f"{server}/v2/team/app/blobs/{layer}?ns={registry.name}")
    return time.monotonic() - began


async def sample_spool(pids: list[int], samples_mb: list[float]) -> None:
    """Record the size of each agent's files in memory. Its container is charged for them, but its RSS omits them."""
    while True:
        for pid in pids:
            sizes = {}
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(FileNotFoundError):
                    if str(descriptor.readlink()).startswith("/memfd:"):
                        status = descriptor.stat()
                        sizes[status.st_ino] = status.st_blocks * 512
            samples_mb.append(sum(sizes.values()) / MB)
        await asyncio.sleep(0.25)


def cpu_s(pid: int) -> float:
    return sum(map(int, Path(f"/proc/{pid}/stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")


def peak_memory_mb(pid: int) -> float:
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) * 1024 / MB


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("scenes", nargs="*", metavar="SCENE", help=f"{', '.join(SCENES)} [all]")
    parser.add_argument("--runs", type=int, default=3)
    arguments = parser.parse_args()
    if unknown := set(arguments.scenes) - set(SCENES):
        parser.error(f"there is no scene {unknown.pop()}")
    os.environ["PATH"] = f"{fetch('forky')}{os.pathsep}{os.environ['PATH']}"
    for scene_name in arguments.scenes or SCENES:
        asyncio.run(measure(scene_name, SCENES[scene_name], arguments.runs))
