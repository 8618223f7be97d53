"""Skvaller beside Spegel or an earlier commit: all do the same work in turns, on separate nodes of one lab.

    python -m tests.benchmark.versus [SCENE ...] (--spegel BINARY | --commit COMMIT) [--rounds N]

    idle     the memory of an agent in a quiet cluster of three
    blob     curl downloads a blob that one other node holds
    pull     a fresh containerd pulls an image that one other node holds
    rollout  eight nodes pull a new image at the same time, from a registry with and without a limit

Skvaller runs twice: with its defaults, and with `encrypt = false`. The figures are medians and ranges. It needs root
and the lab's tools, and fetches containerd 2.1. For Spegel, which rejects that version, it builds the newest with Go.
"""

import argparse
import asyncio
import os
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from tests.benchmark.mirrors import Skvaller, Spegel
from tests.lab import Image, Lab, Node, Process, Registry
from tests.lab.fetch_containerd import fetch
from tests.lab.links import limit
from tests.lab.process import run

MB = 1_000_000
SETTLE_S = 15.0
"""Spegel advertises in the background and has no way to report that it has finished, so both sides get this long."""
IDLE_S = 90.0
LOG_DELAY_S = 0.5
"""The registry records a response this long after the pull at the latest."""


@dataclass
class Side:
    """The nodes of one mirror, and its process on each."""

    name: str
    url: str
    nodes: list[Node]
    processes: list[Process]

    def cpu_s(self) -> float:
        """The CPU time of all its agents."""
        ticks = [Path(f"/proc/{each.pid}/stat").read_text().split()[13:15] for each in self.processes]
        return sum(int(count) for pair in ticks for count in pair) / os.sysconf("SC_CLK_TCK")


class Comparison:
    """The scenes. Each needs a lab of its own, and adds its samples to `samples`."""

    def __init__(self, lab: Lab, registry: Registry, mirrors: list[Skvaller | Spegel], rounds: int) -> None:
        self._lab, self._registry, self._mirrors, self._rounds = lab, registry, mirrors, rounds
        self.samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    async def idle(self) -> None:
        sides = await self._start(3, [await self._registry.publish("lib/app:v1", [MB] * 4)])
        await asyncio.sleep(IDLE_S)
        for side in sides:
            for process in side.processes:
                pages = int(Path(f"/proc/{process.pid}/statm").read_text().split()[1])
                self.samples["idle memory, MB"][side.name].append(pages * os.sysconf("SC_PAGE_SIZE") / MB)

    async def blob(self) -> None:
        # Each round has its own blob, because Skvaller hashes one that a runtime fetched and did not commit.
        images = [await self._registry.publish(f"lib/app:v{number}", [500 * MB]) for number in range(self._rounds)]
        sides = await self._start(2, images)
        for number, side in self._turns(sides):
            [layer] = images[number].layers()
            url = f"{side.url}/v2/lib/app/blobs/{layer}?ns={self._registry.name}"
            cpu_before = side.cpu_s()
            printed = await side.nodes[1].run("curl", "-ksSfo", os.devnull, "-w", "%{size_download} %{time_total}", url)
            size, seconds = map(float, printed.split())
            self.samples["500 MB from a peer, GB/s"][side.name].append(size / 1e9 / seconds)
            self.samples["500 MB from a peer, CPU-s/GB"][side.name].append((side.cpu_s() - cpu_before) / size * 1e9)
        await self._assert_only_peers_served(images)

    async def pull(self) -> None:
        image = await self._registry.publish("lib/app:v1", [50 * MB] * 4)
        sides = await self._start(1 + self._rounds, [image])
        for number, side in self._turns(sides):
            seconds = await side.nodes[1 + number].pull(image.name)
            self.samples["a 200 MB image from a peer, s"][side.name].append(seconds)
        await self._assert_only_peers_served([image])

    async def rollout(self) -> None:
        sides = await self._start(8, [])
        for side in sides:
            for node in side.nodes:
                await limit(node, 50)
        await self._roll_out(sides, "unlimited")
        # The registry listens on the lab's bridge, so a limit there does not apply between nodes.
        bridge = Path(f"/sys/class/net/{sides[0].nodes[0].link}/master").resolve().name
        rate = ("rate", "100mbit", "burst", "256kb", "latency", "100ms")
        await run("tc", "qdisc", "add", "dev", bridge, "root", "tbf", *rate)
        await self._roll_out(sides, "100mbit")

    async def _roll_out(self, sides: list[Side], registry_rate: str) -> None:
        layers = [percent * 60 * MB // 100 for percent in (50, 25, 15, 7, 3)]
        images = [await self._registry.publish(f"lib/{registry_rate}:v{n}", layers) for n in range(self._rounds)]
        for number, side in self._turns(sides):
            self._registry.forget()
            cpu_before = side.cpu_s()
            seconds = await asyncio.gather(*(node.pull(images[number].name, timeout_s=600) for node in side.nodes))
            cpu_s = side.cpu_s() - cpu_before
            await asyncio.sleep(LOG_DELAY_S)
            copies = self._registry.bytes_sent() / images[number].size()
            for unit, value in (("s", max(seconds)), ("copies", copies), ("CPU-s", cpu_s)):
                self.samples[f"8 nodes pull 60 MB, registry {registry_rate}, {unit}"][side.name].append(value)

    async def _start(self, count: int, held: list[Image]) -> list[Side]:
        """Start `count` nodes for each mirror. The first node of each holds the images."""
        sides = []
        for mirror in self._mirrors:
            nodes = await self._lab.add_nodes(count)
            for node in nodes:  # BBR would pace what this machine sends to itself
                await node.run("sysctl", "-qw", "net.ipv4.tcp_congestion_control=reno")
            for image in held:
                await nodes[0].ctr("content", "fetch", "--hosts-dir", str(nodes[0].certs_d), image.name)
            sides.append(Side(mirror.name, mirror.url, nodes, await mirror.start(nodes, self._registry)))
        await asyncio.sleep(SETTLE_S)
        self._registry.forget()
        return sides

    def _turns(self, sides: list[Side]) -> list[tuple[int, Side]]:
        """Each round's number with each side. The side that goes first alternates."""
        return [(number, side) for number in range(self._rounds) for side in (sides[::-1] if number % 2 else sides)]

    async def _assert_only_peers_served(self, images: list[Image]) -> None:
        await asyncio.sleep(LOG_DELAY_S)
        sent = sum(self._registry.bytes_sent(layer) for image in images for layer in image.layers())
        assert sent == 0, f"the registry sent {sent:,} bytes of layers, so the figures are not those of a peer"


def spread(values: list[float]) -> str:
    return f"{median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


async def compare(scene: str, other: Skvaller | Spegel, rounds: int) -> None:
    """Run one scene and print its rows."""
    mirrors = [Skvaller(), Skvaller(is_plain=True), other]
    async with Lab.open() as lab:
        comparison = Comparison(lab, await lab.add_registry(), mirrors, rounds)
        await getattr(comparison, scene)()
    for what, samples in comparison.samples.items():
        print(f"{what:50}", *(f"{each.name} {spread(samples[each.name]):24}" for each in mirrors), flush=True)


if __name__ == "__main__":
    scenes = ("idle", "blob", "pull", "rollout")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenes", nargs="*", metavar="SCENE", help="default: all")
    others = parser.add_mutually_exclusive_group(required=True)
    others.add_argument("--commit", help="compare with the agents of this commit")
    others.add_argument("--spegel", type=Path, metavar="BINARY", help="the path of a Spegel 0.8 binary")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    if unknown := set(arguments.scenes) - set(scenes):
        parser.error(f"there is no scene {unknown.pop()}")
    os.environ["PATH"] = f"{fetch('newest' if arguments.spegel else 'forky')}{os.pathsep}{os.environ['PATH']}"
    baseline = Skvaller(arguments.commit) if arguments.commit else Spegel(arguments.spegel.resolve())
    for name in arguments.scenes or scenes:
        asyncio.run(compare(name, baseline, arguments.rounds))
