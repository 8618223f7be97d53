"""Nodes decide independently whether to fetch a copy of an image. Enough do, not many more, and the fetching stops.

Images go in and out of use, nodes die and come back empty, kubelets delete what no pod uses, disks are full, and for a
while the cluster is split in two. A failure names its seed, which reproduces it.
"""

import random
from dataclasses import dataclass, field

import pytest

from mirror.core.oci import Digest
from mirror.p2p.cluster.images_in_use import ClusterUses
from mirror.p2p.cluster.keys import UseFlag, content_key
from mirror.prefetch.automatic import COPIES_S
from mirror.prefetch.cover.copies import Copies
from tests.support.repetitions import first_in_ci
from tests.unit.prefetch.shared_cluster import SharedCluster, SharedNode

NODES = 15
ZONES = ("a", "b", "c")
IMAGES = {Digest.of(f"root {number}".encode()): Digest.of(f"layer {number}".encode()) for number in range(8)}
OBJECTS = {root: {root, layer} for root, layer in IMAGES.items()}
PULL_S = (30, 600)


@dataclass
class Runtime:
    """A node with its runtime: the running images, the pulls with their end times, and its `Copies` logic."""

    node: SharedNode
    uses: ClusterUses
    copies: Copies
    running: set[Digest] = field(default_factory=set)
    pulling: dict[Digest, float] = field(default_factory=dict)
    full: bool = False

    def has(self, root: Digest) -> bool:
        return self.node.holds(content_key(root)) and self.node.holds(content_key(IMAGES[root]))

    def finish(self, now: float) -> None:
        for root, at in list(self.pulling.items()):
            if at <= now:
                self.node.add(content_key(IMAGES[root]))
                del self.pulling[root]

    def delete(self, root: Digest) -> None:
        for each in OBJECTS[root]:
            self.node.remove(content_key(each))


class Simulation:
    def __init__(self, seed: int, wanted: int) -> None:
        self.rng = random.Random(seed)
        self.wanted = wanted
        self.cluster = SharedCluster()
        self.now = 0.0
        self.fetched: list[float] = []
        self.runtimes = {f"node-{number}": self.boot(number) for number in range(NODES)}

    def boot(self, number: int) -> Runtime:
        node = self.cluster.add(f"node-{number}", ZONES[number % len(ZONES)])
        uses = ClusterUses(node)  # type: ignore[arg-type]
        uses.say(UseFlag.COPIES)
        return Runtime(node, uses, Copies(node, uses), full=self.rng.random() < 0.1)  # type: ignore[arg-type]

    def run_pod(self, runtime: Runtime, root: Digest) -> None:
        runtime.running.add(root)
        runtime.node.add_all(content_key(each) for each in OBJECTS[root])

    def in_use(self, side: int = 0) -> set[Digest]:
        on_side = [each for each in self.runtimes.values() if each.node.side == side]
        return set().union(*(each.running for each in on_side))

    def random_event(self) -> None:
        """Apply one random event."""
        runtime = self.rng.choice(list(self.runtimes.values()))
        root = self.rng.choice(list(IMAGES))
        match self.rng.choice(("run", "stop", "die", "collect")):
            case "run":
                self.run_pod(runtime, root)
            case "stop":
                runtime.running.discard(root)
            case "die":
                number = int(runtime.node.me.name.partition("-")[2])
                self.runtimes[runtime.node.me.name] = self.boot(number)
            case "collect":
                for each in IMAGES.keys() - runtime.running - runtime.pulling.keys():
                    runtime.delete(each)

    def pass_time(self, seconds: float, events: float) -> None:
        """Let all nodes check their copies once a minute. `events` is the probability of an event in each minute."""
        until = self.now + seconds
        while self.now < until:
            self.now += COPIES_S
            if self.rng.random() < events:
                self.random_event()
            known = [{root: OBJECTS[root] for root in self.in_use(side)} for side in (0, 1)]
            for runtime in self.runtimes.values():
                runtime.finish(self.now)
                wanted = runtime.copies.look(known[runtime.node.side], self.wanted, self.now)
                for root in filter(None, wanted):
                    if not runtime.full and root not in runtime.pulling:
                        runtime.pulling[root] = self.now + self.rng.uniform(*PULL_S)
                        runtime.node.add(content_key(root))  # the manifest comes first
                        self.fetched.append(self.now)

    def check(self) -> None:
        for root in self.in_use():
            holders = [each for each in self.runtimes.values() if each.has(root)]
            users = sum(root in each.running for each in self.runtimes.values())
            assert len(holders) >= self.wanted, f"{len(holders)} copies of an image in use"
            assert self.wanted == 1 or len({each.node.me.zone for each in holders}) > 1
            assert len(holders) - users <= 4 * self.wanted + 1


@pytest.mark.parametrize("wanted", [1, 2, 4])
@pytest.mark.parametrize("seed", first_in_ci(2, range(5)))
def test_images_in_use_get_enough_copies_and_then_nothing_moves(seed: int, wanted: int) -> None:
    simulation = Simulation(seed, wanted)
    for root in list(IMAGES)[:6]:
        simulation.run_pod(simulation.rng.choice(list(simulation.runtimes.values())), root)
    simulation.pass_time(2 * 3600, events=0.3)
    half = list(simulation.runtimes.values())[: NODES // 2]
    for runtime in half:
        runtime.node.side = 1
    simulation.pass_time(1800, events=0.2)
    for runtime in half:
        runtime.node.side = 0
    simulation.pass_time(3 * 3600, events=0.0)
    simulation.check()
    before = len(simulation.fetched)
    simulation.pass_time(3600, events=0.0)
    assert len(simulation.fetched) == before, "no more copies are fetched"


def test_a_quiet_cluster_makes_just_the_copies_that_are_wanted() -> None:
    simulation = Simulation(1, 3)
    for runtime in simulation.runtimes.values():
        runtime.full = False
    for number, root in enumerate(IMAGES):
        simulation.run_pod(simulation.runtimes[f"node-{number}"], root)
    simulation.pass_time(3600, events=0.0)
    assert [sum(each.has(root) for each in simulation.runtimes.values()) for root in IMAGES] == [3] * len(IMAGES)
    assert len(simulation.fetched) == 2 * len(IMAGES)
