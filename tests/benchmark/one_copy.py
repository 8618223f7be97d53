"""One large layer on three nodes that start one after the other, with and without the mirror.

    python -m tests.benchmark.one_copy [--mb 5000] [--rate 70] [--apart 10] [--sides checkout,no-mirror]
        [--slow 1,2,3] [--slow-part link|runtime] [--logs]

It runs on the ordinary cluster: real containerds, the chart's settings and memory limit, and a registry with TLS that
sends `--rate` MB/s on each connection. A node's time ends when its containerd has written the layer's last byte.

With `--slow`, each of those nodes in turn gets a tenth of the rate, until the other two have the layer. Node 1 leads.
An agent's memory is the peak of its resident set plus its files in memory. Needs root and the lab's tools.
"""

import argparse
import asyncio
import os
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from tests.integration.ordinary import CHECKOUT, NO_MIRROR, OrdinaryCluster, ordinary_cluster
from tests.lab import Image, Lab, Node
from tests.lab.downloads import received, slow_link, slow_runtime, written_bytes
from tests.waiting import until

MB = 1_000_000
PULL_S_MAX = 3600


async def main(options: argparse.Namespace) -> None:
    for side in options.sides.split(","):
        async with Lab.open() as lab, ordinary_cluster(lab, 3, side=side, disk_bytes=2 * 2**40) as cluster:
            cluster.registry.connection_bytes_per_s = options.rate * MB
            for slow in [0] if side == NO_MIRROR else map(int, options.slow.split(",")):
                image = await cluster.registry.publish(f"team/model:v{slow}", [options.mb * MB])
                print(f"{side}, slow node {slow or 'none'}: {await measure(cluster, image, slow, options)}", flush=True)
            for agent in cluster.agents if options.logs else ():
                print(agent.node.name, agent.process.log(), sep="\n")


async def measure(cluster: OrdinaryCluster, image: Image, slow: int, options: argparse.Namespace) -> str:
    pids, memory = [agent.process.pid for agent in cluster.agents], 0
    before = sum(map(written_bytes, pids))

    async def wait_for(downloads: list[asyncio.Task]) -> None:
        nonlocal memory
        while (await asyncio.wait(downloads, timeout=0.2))[1]:
            memory = max([memory, *map(memory_bytes, pids)])

    async with AsyncExitStack() as stack:
        if slow:
            node, rate = cluster.nodes[slow - 1], options.rate * MB / 10
            await stack.enter_async_context(
                slow_link(node, rate) if options.slow_part == "link" else slow_runtime(node, image, rate)
            )
        downloads = [
            asyncio.create_task(download(node, image, number * options.apart))
            for number, node in enumerate(cluster.nodes)
        ]
        await wait_for([each for number, each in enumerate(downloads, 1) if number != slow])
    await wait_for(downloads)
    times = ", ".join(
        "slow" if number == slow else f"{each.result():.1f} s" for number, each in enumerate(downloads, 1)
    )
    copies, written = cluster.registry.copies(image), sum(map(written_bytes, pids)) - before
    return f"{times}; {copies:.3f} copies; agents wrote {written / MB:.1f} MB, memory {memory / MB:.0f} MB"


async def download(node: Node, image: Image, after_s: float) -> float:
    """Pull until containerd has verified the layer. Unpacking would take the cores from the other nodes."""
    await asyncio.sleep(after_s)
    began, seconds = time.monotonic(), 0.0
    [layer] = image.layers()

    async def is_committed() -> bool:
        return pull.result() if pull.done() else str(layer) in await node.ctr("content", "ls", "--quiet")

    pull = asyncio.create_task(node.pull(image.name, timeout_s=PULL_S_MAX))
    while not (pull.done() or layer in node.content()):
        await asyncio.sleep(0.1)
        if not seconds and received(node, image) == 1:
            seconds = time.monotonic() - began
    await until(is_committed)
    await node.ctr("content", "label", str(layer), "containerd.io/gc.root=benchmark")
    pull.cancel()
    with suppress(asyncio.CancelledError):
        await pull
    return seconds


def memory_bytes(pid: int) -> int:
    files = {}
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):
            if str(link.readlink()).startswith("/memfd:"):
                files[link.stat().st_ino] = link.stat().st_blocks * 512
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE") + sum(files.values())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mb", type=int, default=5000)
    parser.add_argument("--rate", type=float, default=70)
    parser.add_argument("--apart", type=float, default=10)
    parser.add_argument("--sides", default=f"{CHECKOUT},{NO_MIRROR}")
    parser.add_argument("--slow", default="0")
    parser.add_argument("--slow-part", choices=("link", "runtime"), default="link")
    parser.add_argument("--logs", action="store_true")
    asyncio.run(main(parser.parse_args()))
