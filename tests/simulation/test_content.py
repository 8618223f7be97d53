"""The time and traffic for replicating large sets, at the latencies of real networks."""

import pytest

from gossip.simulation import Faults, Simulation
from tests.support.repetitions import first_in_ci


@pytest.mark.parametrize("latency_s", [0.005, 0.02])
def test_the_largest_set_arrives_once_although_heartbeats_keep_announcing_it(latency_s: float) -> None:
    cluster = Simulation(3, ["a"], Faults(latency_s=(latency_s, latency_s), ordered=True), check_every=0)
    cluster.start("a", [b"%033d" % number for number in range(65_536)])
    cluster.start("b")
    cluster.run(4.0)
    assert not cluster.differences()
    assert cluster.hosts["b"].bytes_in < 3e6, "it came once"


@pytest.mark.parametrize("nodes", [2, 20])
@pytest.mark.parametrize(("fewer", "more"), [(0, 0), (0, 3), (3, 0), (200, 200)])
def test_a_restart_costs_traffic_only_for_the_changed_keys(nodes: int, fewer: int, more: int) -> None:
    names = [f"node{number}" for number in range(nodes)]
    cluster = Simulation(2, names[:1], Faults(ordered=True), check_every=0)
    keys = [b"%033d" % number for number in range(5000)]
    cluster.start_acquainted({name: keys if name == names[-1] else [] for name in names})
    cluster.run(12.0)
    before = {name: cluster.hosts[name].bytes_in for name in names}
    cluster.run(6.0)
    idle = {name: cluster.hosts[name].bytes_in - before[name] for name in names}
    cluster.leave(names[-1])
    cluster.run(1.0)
    cluster.start(names[-1], keys[fewer:] + [b"of the new image %d" % number for number in range(more)])
    cluster.run(5.0)
    assert not cluster.differences()
    for name in names[:-1]:
        extra = cluster.hosts[name].bytes_in - before[name] - 2 * idle[name]
        assert extra < 20_000 + 400 * (fewer + more), "not 185,000 for the whole set"


@pytest.mark.parametrize("seed", first_in_ci(1, [1, 2]))
def test_simultaneous_joiners_pull_a_large_set_from_each_other(seed: int) -> None:
    cluster = Simulation(seed, ["node0"], Faults(latency_s=(0.01, 0.01), ordered=True), check_every=0, decode_every=200)
    for number in range(25):
        cluster.start(f"node{number}", [b"%033d" % key for key in range(0 if number else 10_000)])
    cluster.run(2.4)
    assert not cluster.differences()


def test_a_change_in_a_full_mesh_costs_one_message_per_member() -> None:
    names = [f"node{number}" for number in range(8)]
    cluster = Simulation(4, names[:1], Faults(ordered=True), check_every=0)
    cluster.start_acquainted({name: [] for name in names})

    def messages() -> int:
        before = sum(cluster.hosts[name].messages_in for name in names)
        cluster.run(20.0)
        return sum(cluster.hosts[name].messages_in for name in names) - before

    cluster.run(10.0)
    idle = messages()
    for number, name in enumerate(names):
        for key in range(5):
            at = cluster.now + 0.3 + number + key / 6
            cluster.at(at, lambda name=name, number=number, key=key: cluster.add(name, b"%d %d" % (number, key)))
    extra = messages() - idle
    assert not cluster.differences()
    changes = 5 * len(names)
    assert extra <= 1.2 * changes * (len(names) - 1)
