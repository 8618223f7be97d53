"""Replaying a node's events gives exactly its members or a key's holders, under crashes, partitions and restarts."""

import random
from collections import Counter

import pytest

from gossip import Failed, Joined, Left, Member, Missed, Recovered, Suspected, Updated
from gossip.protocol.replica import Replica
from gossip.simulation import Simulation
from tests.simulation.disturbances import ROUGH, cluster_of, disturb


class Consumer:
    """Rebuilds one replica's member list, or the holders of `key`, from its events alone, and asserts their order."""

    def __init__(self, replica: Replica, limit: int = 1024, key: bytes | None = None) -> None:
        self.replica = replica
        self.key = key
        self.queue = replica.subscribe(limit, key)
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

    def expected(self) -> list[Member]:
        members = self.replica.lookup.members()
        return members if self.key is None else sorted(self.replica.lookup.holders(self.key), key=members.index)


class Observed(Simulation):
    """Checks a fast consumer after every input of every node. A slow one with a short queue reads only at times."""

    def __init__(self, seed: int, names: list[str], key: bytes | None) -> None:
        super().__init__(seed, names[:2], ROUGH, check_every=0)
        self.consumers: dict[Replica, tuple[Consumer, Consumer]] = {}
        self.rng = random.Random(seed)
        self.key = key

    def create(self, config, counter, rng) -> Replica:
        replica = super().create(config, counter, rng)
        self.consumers[replica] = Consumer(replica, key=self.key), Consumer(replica, limit=2, key=self.key)
        return replica

    def act(self, host, outputs, asker=None) -> None:
        fast, slow = self.consumers[host.replica]
        for consumer in (fast, slow) if self.rng.random() < 0.01 else (fast,):
            consumer.consume()
            assert consumer.members() == consumer.expected(), f"seed {self.seed}, at {self.now} s"
        super().act(host, outputs, asker)


@pytest.mark.parametrize("key", [None, b"key0"], ids=["members", "holders"])
def test_replayed_events_equal_the_query_under_random_faults(key) -> None:
    kinds: Counter[type] = Counter()
    for seed in range(5):
        rng = random.Random(seed)
        content: dict[str, list[bytes]] = {f"node{number}": [] for number in range(3 + 2 * seed)}
        cluster = Observed(seed, list(content), key)
        for name in content:
            cluster.start(name)
        for _ in range(80):
            cluster.run(rng.uniform(0, 1))
            disturb(cluster, rng, content)
            if key and cluster.running():
                rng.choice((cluster.add, cluster.add, cluster.remove))(rng.choice(cluster.running()), key)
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
@pytest.mark.parametrize("key", [None, b"key"], ids=["members", "holders"])
def test_a_members_end_or_stall_gives_the_documented_events(action, expected, key) -> None:
    cluster = cluster_of("a", "b")
    cluster.add("b", b"key")
    cluster.run(1)
    consumer = Consumer(cluster.replica("a"), key=key)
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


def test_a_watch_that_is_never_read_costs_bounded_memory_and_other_keys_do_not_fill_it() -> None:
    cluster = cluster_of("a", "b")
    busy, calm = (Consumer(cluster.replica("a"), limit=1, key=key) for key in (b"busy", b"calm"))
    cluster.add("b", b"calm")
    for change in (cluster.add, cluster.remove) * 20:
        change("b", b"busy")
        cluster.run(0.5)
    assert [type(event) for event in iter(busy.queue.pop, None)] == [Joined, Missed, Left]
    assert [type(event) for event in iter(calm.queue.pop, None)] == [Joined]


def test_members_that_are_forgotten_after_a_long_sleep_fail() -> None:
    cluster = cluster_of("a", "b")
    consumer = Consumer(cluster.replica("a"))
    cluster.crash("b", silently=True)
    cluster.leap(cluster.replica("a").config.forget_s)
    cluster.run(2)
    consumer.consume()
    assert isinstance(consumer.events[-1], Failed)
    assert consumer.members() == cluster.replica("a").lookup.members() == []
