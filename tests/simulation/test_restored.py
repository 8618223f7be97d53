"""A node that is restored from a memory snapshot continues an epoch of which the other replicas have seen more."""

import pytest

from gossip.simulated_network import Port
from gossip.simulation import Faults, Simulation


@pytest.mark.parametrize("size", [2, 3, 12, 40])
@pytest.mark.parametrize(("lost", "made"), [(10, 0), (10, 10), (1, 1), (1, 20)])
def test_the_set_of_a_restored_member_converges(size: int, lost: int, made: int) -> None:
    names = [f"node{number}" for number in range(size)]
    cluster = Simulation(1, names[:2], Faults(ordered=True), check_every=0, decode_every=50)
    cluster.start_acquainted({name: [name.encode()] for name in names})
    cluster.run(12.0)
    victim = names[-1]
    snapshot = cluster.snapshot(victim)
    assert snapshot is not None
    for number in range(lost):
        cluster.add(victim, b"lost %d" % number)
    cluster.run(30.0)
    assert not cluster.differences()
    cluster.restore(victim, snapshot)
    for number in range(made):
        cluster.add(victim, b"made %d" % number)
    cluster.run(20.0)
    assert not cluster.differences()
    for name in names:
        cluster.replica(name).check()


def test_a_member_that_left_and_is_restored_rejoins_although_it_can_only_reply() -> None:
    cluster = Simulation(1, ["reached", "shut"], Faults(ordered=True), check_every=0, decode_every=50)
    cluster.start_acquainted({"reached": [b"here"], "shut": [b"there"]})
    cluster.run(12.0)
    snapshot = cluster.snapshot("reached")
    assert snapshot is not None
    cluster.close(["reached"], "shut", list(Port))
    cluster.leave("reached")
    cluster.run(4.0)
    cluster.restore("reached", snapshot)
    cluster.run(10.0)
    assert [member.name for member in cluster.replica("shut").lookup.holders(b"here")] == ["reached"]
