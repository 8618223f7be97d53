"""Simulated gossip clusters, and the random changes and faults that disturb them."""

import random

from gossip.simulation import Faults, Simulation

ROUGH = Faults(loss=0.2, duplication=0.1, latency_s=(0.0005, 0.3))


def play(seed: int, size: int) -> Simulation:
    """Run a cluster of `size` nodes through up to 36 s of random faults. The same arguments repeat the run."""
    dice = random.Random(seed)
    names = [f"node{number}" for number in range(size)]
    cluster = Simulation(seed, names[:2], ROUGH)
    content: dict[str, list[bytes]] = {name: [] for name in names}
    for name in names:
        cluster.start(name)
    for _ in range(60):
        cluster.run(dice.uniform(0, 0.6))
        disturb(cluster, dice, content)
    for name in names:
        if name not in cluster.running() and dice.random() < 0.7:
            cluster.start(name, content[name])
    return cluster


def disturb(cluster: Simulation, dice: random.Random, content: dict[str, list[bytes]]) -> None:
    name = dice.choice(sorted(content))
    chance = dice.random()
    if name not in cluster.running():
        if chance > 0.5:
            cluster.start(name, content[name] if dice.random() < 0.6 else ())
    elif chance < 0.5:
        cluster.add(name, b"key%d" % dice.randrange(20))
    elif chance < 0.8:
        cluster.remove(name, b"key%d" % dice.randrange(20))
    elif chance < 0.9:
        content[name] = [key for _, key in cluster.replica(name).set.elements(name)]
        if dice.random() < 0.3:
            cluster.leave(name)
        else:
            cluster.crash(name, lose_epoch=dice.random() < 0.3)
    elif chance < 0.95:
        cluster.partition(dice.sample(sorted(content), len(content) // 2))
    else:
        cluster.partition()


def cluster_of(*names: str, seed: int = 1) -> Simulation:
    """Return a converged cluster on a perfect network."""
    cluster = Simulation(seed, names[:1])
    for name in names:
        cluster.start(name)
    cluster.run(5.0)
    assert not cluster.differences()
    return cluster
