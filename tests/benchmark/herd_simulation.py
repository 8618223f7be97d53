"""Simulates a thousand nodes that pull one image at the same moment, and compares the result with the budgets.

    python -m tests.benchmark.herd_simulation [--nodes N] [--scenes SCENE,...] [--without RULE] [--json] [--plot FILE]

The scenes:

- `cold`: no node has the image, and the registry's rate per connection is `--registry` times a node's uplink.
- `warm`: one node has the image.
- `faulty`: warm, while 5 % of the nodes die (half of them silently), and 5 % have a tenth of the uplink.
- `zones`: cold, in three zones.
- `leaders`: cold, and the leader is killed twice.
- `joiners`: like `leaders`, but half of the nodes start only when the second leader is killed.
- `stuck`: cold, and twice the leader stays alive but receives nothing for one F/u.
- `late`: cold, the registry takes 9 s to its first byte, and then the leader receives nothing for a while.
- `very_late`: like `late` with 14 s, in three zones.
- `coordinator`: cold, and the image's coordinators are killed.
- `layers`: warm, with an image of eight layers, of which a runtime pulls three at a time.
- `busy`: cold, with three layers of 30 MB on links of 20 Mbit/s. Each agent has 5 % of a core.
- `prefetch`: cold, with an image of eight layers. `--gigabytes 20 --gbit 10` plays a large one on fast links.

`--without` turns off one rule of the coordinators, to show its benefit:

- `heir`: one follower waits to take over from a leader that has no bytes, instead of following it to the end.
- `deposed`: a replaced leader leads again if it makes progress while its successor has no bytes.
- `contest`: when a leader is lost, the follower with the most bytes takes over, not the first that asks.
- `ration`: only a few of the nodes that waited too long go to the registry without a lease, not all.
- `crowd`: in a large zone, followers are referred to each other, and wait while the leader makes progress.

Times are in units of F/u, the image's size divided by a node's uplink. `herd_cluster` says which parts are real and
which are simulated, and `herd_flows` describes the network model. Nodes need CPU time only in `busy`. The nodes that
start together do so within 100 ms.
"""

import argparse
import asyncio
import json
import logging
import random
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from mirror.core.oci import Digest
from mirror.p2p.coordination import leases
from mirror.p2p.coordination.claims import YOUNG_S
from mirror.p2p.coordination.plan import Plan
from mirror.p2p.peers.headers import SLOTS
from tests.benchmark.figures import figure, quantile
from tests.benchmark.herd_cluster import Cluster, Node
from tests.benchmark.herd_flows import Link, Sample
from tests.benchmark.herd_pieces import PieceCluster
from tests.benchmark.herd_plot import to_svg
from tests.support.simulated_time import run

if TYPE_CHECKING:
    from collections.abc import Sequence

GBIT = 125_000_000.0
STEPS = 128
"""The number of time steps in one F/u."""
PIECE_STEPS = 512
"""The number of time steps in one F/u with pieces, so that one piece takes several steps."""
SPREAD_S = 0.1
"""The time within which all nodes start."""
PART_FAULTY = 0.05
SLOWER = 10.0
ENOUGH = 60.0
"""The time in F/u after which a scene is abandoned."""


@dataclass(frozen=True)
class Scene:
    name: str
    warm: bool = False
    zones: int = 1
    layers: int = 1
    faulty: bool = False
    joiners_at: float = 0.0
    """When every other node starts, in F/u."""
    leaders_killed: int = 0
    leaders_stuck: int = 0
    first_byte_s: float | None = None
    coordinators_killed: int = 0
    cpu_share: float | None = None
    registry: float = 1.0
    """Limits each connection further. Otherwise the first layer that a node leads would take all of its downlink."""
    gigabytes: float | None = None
    gbit: float | None = None
    slowest_max: float | None = None
    copies_max: float | None = None
    crossed_max: float | None = None


SCENES = (
    Scene("cold", copies_max=1.05, slowest_max=3.0),
    Scene("warm", warm=True, copies_max=0.0, slowest_max=2.5),
    Scene("faulty", warm=True, faulty=True, slowest_max=4.5),
    Scene("zones", zones=3, copies_max=1.05, crossed_max=2.4, slowest_max=3.0),
    Scene("leaders", leaders_killed=2, copies_max=1.5),
    Scene("joiners", joiners_at=0.5, leaders_killed=2),
    Scene("stuck", leaders_stuck=2, slowest_max=4.0),
    Scene("late", first_byte_s=9.0, leaders_stuck=1, slowest_max=4.5),
    Scene("very_late", first_byte_s=14.0, leaders_stuck=1, zones=3, slowest_max=5.5, crossed_max=9.0),
    Scene("coordinator", coordinators_killed=2, copies_max=1.5),
    Scene("layers", warm=True, layers=8, slowest_max=2.5),
    Scene("busy", layers=3, cpu_share=0.05, registry=1 / 3, gigabytes=0.09, gbit=0.02, copies_max=1.1, slowest_max=3.5),
    Scene("prefetch", layers=8, copies_max=1.05, slowest_max=3.0),
)


def no_heir() -> None:
    leases.NEARLY_S = -1.0


def no_return() -> None:
    leases._Object.former = lambda *_: None


def no_contest() -> None:
    leases._contend = lambda *_, **__: None


def no_ration() -> None:
    leases.GrowingQuota.take = lambda *_: True


def no_crowd() -> None:
    Plan._is_crowd = lambda *_: False


WITHOUT = {"crowd": no_crowd, "heir": no_heir, "deposed": no_return, "contest": no_contest, "ration": no_ration}


@dataclass(frozen=True)
class Outcome:
    """The result of a scene. Times are in F/u, and bytes in copies of the image."""

    scene: str
    nodes: int
    finished: int
    never: int
    p50: float
    p99: float
    slowest: float
    upstream: float
    gets_per_blob: float
    escapes: int
    fallbacks: int
    broken: int
    crossed: float
    depth_mean: float
    depth_max: int
    requests_per_node: float
    times: tuple[float, ...]


class Options(argparse.Namespace):
    nodes: int
    without: str | None
    pieces: bool = False
    scenes: str
    registry: float
    downlink: float
    gigabytes: float = 1.0
    gbit: float = 1.0
    seed: int
    json: bool
    plot: Path | None


async def play(scene: Scene, options: Options) -> Outcome:
    """Run a scene from the first request until the last node has the image."""
    rng = random.Random(options.seed)
    image_bytes, uplink = int((scene.gigabytes or options.gigabytes) * 1e9), (scene.gbit or options.gbit) * GBIT
    count, size = options.nodes, image_bytes // scene.layers
    unit_s = image_bytes / uplink
    slow = set(rng.sample(range(1, count), int(PART_FAULTY * count))) if scene.faulty else set()
    links = [
        Link(
            f"node-{number}",
            f"zone-{number % scene.zones}" if scene.zones > 1 else "",
            uplink / SLOWER if number in slow else uplink,
            uplink * options.downlink,
        )
        for number in range(count)
    ]
    rate = uplink * options.registry * scene.registry
    cluster = (
        PieceCluster(links, size, unit_s / PIECE_STEPS, rate, SLOTS, options.seed, cpu_share=scene.cpu_share)
        if options.pieces
        else Cluster(links, size, unit_s / STEPS, rate, SLOTS, options.seed, cpu_share=scene.cpu_share)
    )
    if scene.first_byte_s is not None:
        cluster.registry.first_byte_s = scene.first_byte_s
    digests = [Digest.of(b"%d" % number) for number in range(scene.layers)]
    nodes = list(cluster.nodes.values())
    pulling = nodes
    if scene.warm:
        pulling = nodes[1:]
        for digest in digests:
            cluster.put(digest, nodes[0].name)
    await asyncio.sleep(2 * YOUNG_S)
    loop = asyncio.get_running_loop()
    began = loop.time()
    moving = asyncio.create_task(cluster.network.run())
    faults = asyncio.create_task(disturb(scene, cluster, digests, pulling, rng, unit_s))
    delays_s = [rng.uniform(0, SPREAD_S) + number % 2 * scene.joiners_at * unit_s for number in range(len(pulling))]
    pulls = [node.spawn(later(node, delay_s, digests)) for node, delay_s in zip(pulling, delays_s, strict=True)]
    await asyncio.wait(pulls, timeout=ENOUGH * unit_s)
    await asyncio.wait([faults])
    faults.result()
    moving.cancel()
    living = [node for node in pulling if not node.dead]
    done = [node for node in living if len(node.ended_at) == len(digests)]
    times = sorted((max(node.ended_at.values()) - began) / unit_s for node in done)
    depths = [len(node.stocks[digest].lineage) for node in done for digest in digests]
    registry = cluster.registry
    return Outcome(
        scene=scene.name,
        nodes=count,
        finished=len(done),
        never=len(living) - len(done),
        p50=quantile(times, 0.5),
        p99=quantile(times, 0.99),
        slowest=times[-1],
        upstream=registry.sent / image_bytes,
        gets_per_blob=registry.gets / len(digests),
        escapes=registry.escapes,
        fallbacks=registry.fallbacks,
        broken=cluster.broken,
        crossed=cluster.network.crossed / image_bytes,
        depth_mean=sum(depths) / len(depths),
        depth_max=max(depths),
        requests_per_node=cluster.asked / len(pulling),
        times=tuple(times),
    )


async def later(node: Node, delay_s: float, digests: Sequence[Digest]) -> None:
    await asyncio.sleep(delay_s)
    await node.pull_image(digests)


async def disturb(
    scene: Scene,
    cluster: Cluster,
    digests: Sequence[Digest],
    pulling: Sequence[Node],
    rng: random.Random,
    unit_s: float,
) -> None:
    """Inject the scene's faults."""
    if scene.faulty:
        deaths = sorted(
            (rng.uniform(0, 2 * unit_s), node) for node in rng.sample(pulling, int(PART_FAULTY * len(pulling)))
        )
        began = asyncio.get_running_loop().time()
        for number, (at_s, node) in enumerate(deaths):
            await asyncio.sleep(began + at_s - asyncio.get_running_loop().time())
            node.die(silent=bool(number % 2))
    for number in range(scene.leaders_killed):
        leader = await leader_at(cluster, (number + 1) / (scene.leaders_killed + 2))
        leader.die(silent=False)
    for number in range(scene.leaders_stuck):
        leader = await leader_at(cluster, (number + 1) / (scene.leaders_stuck + 2))
        leader.link.downlink, downlink = 0.0, leader.link.downlink
        await asyncio.sleep(unit_s)
        leader.link.downlink = downlink
    if scene.coordinators_killed:
        await asyncio.sleep(unit_s / 4)
        key = f"registry.test {digests[0]}".encode()
        for name in cluster.roster("").in_cluster(key)[: scene.coordinators_killed]:
            cluster.nodes[name].die(silent=True)


async def leader_at(cluster: Cluster, part: float) -> Node:
    """Wait until a node has fetched this share of an object from the registry, and return that node."""
    while True:
        await asyncio.sleep(cluster.network.step_s)
        for flow in cluster.registry.flows:
            is_download = flow in cluster.network.flows and not isinstance(flow.taken, Sample)
            if is_download and flow.position >= part * flow.given.size:
                return cluster.nodes[flow.taker.name]


def show(outcome: Outcome, scene: Scene, options: Options) -> None:
    """Print the figures of a scene next to their budgets."""
    floor = max(1.0, 1 / options.downlink, 0.0 if scene.warm else 1 / options.registry)
    print(f"\n{scene.name}: {outcome.nodes} nodes; the least possible is {floor:g} F/u", flush=True)
    figure("nodes that never got it", outcome.never, "", 0)
    figure("completion p50", outcome.p50, "F/u")
    figure("completion p99", outcome.p99, "F/u")
    slowest = None if scene.slowest_max is None else scene.slowest_max * floor
    figure("completion of the slowest", outcome.slowest, "F/u", slowest)
    unit_s = (scene.gigabytes or options.gigabytes) * 1e9 / ((scene.gbit or options.gbit) * GBIT)
    figure("the same", outcome.slowest * unit_s, "s")
    figure("bytes from the registry", outcome.upstream, "images", scene.copies_max)
    figure("GETs at the registry for each blob", outcome.gets_per_blob, "")
    figure("escapes", outcome.escapes, "")
    figure("runtimes that went to the registry themselves", outcome.fallbacks, "")
    figure("answers that broke off", outcome.broken, "")
    figure("bytes from zone to zone", outcome.crossed, "images", scene.crossed_max)
    figure("nodes between a node and the origin of its bytes, mean", outcome.depth_mean, "")
    figure("the same, the most", outcome.depth_max, "")
    figure("requests to peers for each node", outcome.requests_per_node, "")


def parse() -> Options:
    parser = argparse.ArgumentParser(description="Simulate a herd and compare it with its budgets.")
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--scenes", default=",".join(scene.name for scene in SCENES))
    parser.add_argument("--registry", type=float, default=1.0, help="the registry's rate per connection, in uplinks")
    parser.add_argument("--downlink", type=float, default=1.0, help="a node's downlink, in uplinks")
    parser.add_argument("--gigabytes", type=float, default=1.0, help="the size of the image")
    parser.add_argument("--gbit", type=float, default=1.0, help="a node's uplink")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--without", choices=WITHOUT, help="switch this rule of the coordinators off")
    parser.add_argument("--pieces", action="store_true", help="nodes exchange pieces")
    parser.add_argument("--json", action="store_true", help="print JSON instead of text")
    parser.add_argument("--plot", type=Path, help="plot the share of nodes with the image over time, as SVG")
    return parser.parse_args(namespace=Options())


def main() -> None:
    options = parse()
    logging.disable(logging.WARNING)
    if options.without:
        WITHOUT[options.without]()
    wanted = options.scenes.split(",")
    outcomes = []
    for scene in SCENES:
        if scene.name in wanted:
            began = time.process_time()
            outcome = run(play(scene, options))
            print(f"{scene.name} took {time.process_time() - began:.0f} s of CPU", file=sys.stderr)
            outcomes.append(outcome)
            if not options.json:
                show(outcome, scene, options)
    if options.json:
        print(json.dumps([asdict(outcome) for outcome in outcomes]))
    if options.plot:
        options.plot.write_text(to_svg({outcome.scene: outcome.times for outcome in outcomes}))


if __name__ == "__main__":
    main()
