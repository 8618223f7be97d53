"""Replaying a node's events gives exactly its members, under crashes, partitions and restarts."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from gossip import Failed, Joined, Left, Member, Missed, Recovered, Suspected, Updated
from gossip.protocol.replica import Replica
from gossip.simulation import Simulation
from tests.simulation.test_cluster import ROUGH, cluster_of, disturb


class Consumer:
    """Rebuilds one replica's member list from its events alone, and asserts their order."""

    def __init__(self, replica: Replica, limit: int = 1024) -> None:
        self.replica = replica
        self.queue = replica.subscribe(limit)
        self.records: dict[str, Member] = {}
        self.suspected: set[str] = set()
        self.events: list[object] = []

    def consume(self) -> None:
        for event in iter(self.queue.pop, None):
            self.events.append(event)
            if isinstance(event, Missed):
                continue
            name = event.member.name
            assert (name in self.records) != isinstance(event, Joined)
            self.records[name] = event.member
            if isinstance(event, Suspected | Recovered):
                assert (name in self.suspected) == isinstance(event, Recovered)
                self.suspected ^= {name}
            elif isinstance(event, Failed | Left):
                del self.records[name]
                self.suspected.discard(name)

    def members(self) -> list[Member]:
        return sorted(self.records.values(), key=lambda member: (member.name in self.suspected, member.name))


class Observed(Simulation):
    """Checks a fast consumer after every input of every node. A slow one with a short queue reads only at times."""

    def __init__(self, seed: int, names: list[str]) -> None:
        super().__init__(seed, names[:2], ROUGH, check_every=0)
        self.consumers: dict[Replica, tuple[Consumer, Consumer]] = {}
        self.rng = random.Random(seed)

    def create(self, config, counter, rng) -> Replica:
        replica = super().create(config, counter, rng)
        self.consumers[replica] = Consumer(replica), Consumer(replica, limit=2)
        return replica

    def act(self, host, outputs, asker=None) -> None:
        fast, slow = self.consumers[host.replica]
        for consumer in (fast, slow) if self.rng.random() < 0.01 else (fast,):
            consumer.consume()
            assert consumer.members() == host.replica.lookup.members(), f"seed {self.seed}, at {self.now} s"
        super().act(host, outputs, asker)


def test_replayed_events_equal_the_members_under_random_faults() -> None:
    kinds: Counter[type] = Counter()
    for seed in range(5):
        rng = random.Random(seed)
        content: dict[str, list[bytes]] = {f"node{number}": [] for number in range(3 + 2 * seed)}
        cluster = Observed(seed, list(content))
        for name in content:
            cluster.start(name)
        for _ in range(80):
            cluster.run(rng.uniform(0, 1))
            disturb(cluster, rng, content)
        cluster.heal()
        cluster.run(20)
        kinds.update(type(event) for pair in cluster.consumers.values() for each in pair for event in each.events)
    assert kinds.keys() == {Joined, Updated, Suspected, Recovered, Failed, Left, Missed}


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        (lambda cluster: cluster.leave("b"), [Joined, Left]),
        (lambda cluster: cluster.crash("b"), [Joined, Suspected, Failed]),
        (lambda cluster: cluster.stall("b", 6), [Joined, Suspected, Recovered]),
    ],
    ids=["leave", "crash", "stall"],
)
def test_a_members_end_or_stall_gives_the_documented_events(action, expected) -> None:
    cluster = cluster_of("a", "b")
    consumer = Consumer(cluster.replica("a"))
    action(cluster)
    cluster.run(20)
    consumer.consume()
    assert [type(event) for event in consumer.events if not isinstance(event, Updated)] == expected


def test_a_consumer_that_never_reads_costs_bounded_memory_and_is_told_what_it_missed() -> None:
    cluster = cluster_of("a", "b")
    consumer = Consumer(cluster.replica("a"), limit=4)
    for number in range(20):
        cluster.start(f"guest{number}")
        cluster.run(2)
        cluster.leave(f"guest{number}")
    cluster.leave("b")
    cluster.start("c")
    cluster.run(2)
    assert len(consumer.queue._events) == 1 + 4
    assert len(consumer.queue._view) <= 1 + 4
    consumer.consume()
    missed, *net_effect = consumer.events[5:]
    assert isinstance(missed, Missed)
    assert missed.changes >= 18
    assert [(type(event), event.member.name) for event in net_effect[:2]] == [(Left, "b"), (Joined, "c")]
    assert consumer.members() == cluster.replica("a").lookup.members()


def test_members_that_are_forgotten_after_a_long_sleep_fail() -> None:
    cluster = cluster_of("a", "b")
    consumer = Consumer(cluster.replica("a"))
    cluster.crash("b", silently=True)
    cluster.leap(cluster.replica("a").config.forget_s)
    cluster.run(2)
    consumer.consume()
    assert isinstance(consumer.events[-1], Failed)
    assert consumer.members() == cluster.replica("a").lookup.members() == []
