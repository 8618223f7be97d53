"""Crashes, power losses, stalls and partitions are detected in time, and do not affect healthy members.

The limits are those that the package promises for clusters of any size.
"""

from dataclasses import replace

import pytest

from gossip.simulated_network import Port
from gossip.simulation import Faults, Simulation
from gossip.state.epoch import Epoch
from gossip.state.membership import GRACE_S, MASS_GRACE_S, REFUTATIONS_MIN, Claim, Status, Visibility
from tests.support.repetitions import first_in_ci

CRASH_S = 10.0
POWER_LOSS_S = 13.0
HEAL_S = 5.0
RESTORED_S = 60.0
"""The time within which an unreachable member recovers after it becomes reachable."""
TURN_S = 0.5
"""The longest time between two ticks of a replica."""
FLOOD_S = 0.5
ALONE_S = MASS_GRACE_S + 60.0
"""The time within which an isolated node degrades its local health, suspects all others, and waits out the grace period
of a mass failure.
"""


def acquainted(size: int, seed: int = 1) -> Simulation:
    """Return a cluster that has been running for a while. Each node holds one key of its own and one common key."""
    names = [f"node{number:03}" for number in range(size)]
    faults = Faults(latency_s=(0.0003, 0.0015), ordered=True)
    cluster = Simulation(seed, names[:2], faults, check_every=200, decode_every=10)
    cluster.start_acquainted({name: [b"all", name.encode()] for name in names})
    cluster.run(12.0)
    assert not cluster.differences()
    return cluster


def counted(cluster: Simulation, what: str) -> int:
    return sum(getattr(cluster.replica(name).counters, what) for name in cluster.running())


@pytest.mark.parametrize("seed", first_in_ci(1, [1, 2, 3]))
@pytest.mark.parametrize("size", [2, 3, 5, 40])
@pytest.mark.parametrize(
    ("silently", "within_s"), [(False, CRASH_S), (True, POWER_LOSS_S)], ids=["crash", "power loss"]
)
def test_a_failed_member_is_hidden_everywhere_in_time_and_no_other_is(
    size: int, silently: bool, within_s: float, seed: int
) -> None:
    cluster = acquainted(size, seed)
    victim = f"node{size - 1:03}"
    cluster.crash(victim, silently=silently)
    cluster.run(within_s)
    assert set(cluster.views(victim)) == {Visibility.HIDDEN}
    for name in cluster.running():
        assert set(cluster.views(name)) <= {Visibility.NORMAL}
        assert cluster.replica(name).lookup.holders(victim.encode()) == []
    cluster.start(victim, [b"all", victim.encode()])
    cluster.run(5.0)
    assert not cluster.differences()
    assert cluster.replica("node000").set.at(victim)[0] == cluster.replica(victim).me.epoch


@pytest.mark.parametrize("size", [2, 3, 5])
def test_a_message_that_is_handled_after_the_disconnect_does_not_revive_a_crashed_member(size: int) -> None:
    cluster = acquainted(size)
    victim = f"node{size - 1:03}"
    cluster.stall("node000", 0.3)
    cluster.add(victim, b"its last word")
    cluster.run(0.1)
    cluster.crash(victim)
    cluster.run(0.3)
    held = cluster.replica("node000").set.elements(victim)
    assert b"its last word" in [key for _, key in held]
    while cluster.views(victim)[0] is not Visibility.HIDDEN:
        assert cluster.views(victim)[0] is Visibility.LAST
        cluster.run(0.25)
    assert cluster.now < 12.0 + CRASH_S


def test_a_single_node_raises_no_suspicion() -> None:
    cluster = Simulation(1, ["a"])
    cluster.start("a", [b"key"])
    cluster.run(60.0)
    assert cluster.replica("a").lookup.members() == []
    assert counted(cluster, "suspicions") == 0


@pytest.mark.parametrize("seed", [1, 12, 114])
@pytest.mark.parametrize(("size", "dead"), [(3, 2), (5, 2), (40, 8)])
def test_several_that_die_at_once_are_all_hidden(size: int, dead: int, seed: int) -> None:
    cluster = acquainted(size, seed)
    victims = [f"node{size - 1 - number:03}" for number in range(dead)]
    for victim in victims:
        cluster.crash(victim, silently=True)
    cluster.run(POWER_LOSS_S)
    for victim in victims:
        assert set(cluster.views(victim)) == {Visibility.HIDDEN}


@pytest.mark.parametrize("size", [2, 3, 5, 12])
@pytest.mark.parametrize("stall_s", [1.0, 3.0, 6.0, 7.9])
def test_a_member_that_stalls_is_never_hidden(stall_s: float, size: int) -> None:
    cluster = acquainted(size)
    cluster.stall("node001", stall_s)
    for _ in range(30):
        cluster.run(0.5)
        assert Visibility.HIDDEN not in cluster.views("node001")
    assert set(cluster.views("node001")) == {Visibility.NORMAL}
    assert not cluster.differences()
    if stall_s >= 6.0:
        assert counted(cluster, "suspicions") > 0
        assert cluster.replica("node001").counters.refutations > 0


@pytest.mark.parametrize("begun_s", [0.0, 1.6, 2.4, 3.4])
@pytest.mark.parametrize("size", [2, 3, 5, 12])
def test_a_stall_under_eight_seconds_is_survived_even_if_a_random_probe_hits_it(size: int, begun_s: float) -> None:
    cluster = acquainted(size)
    victim = f"node{size // 2:03}"
    replica, host = cluster.replica(victim), cluster.hosts[victim]
    cluster.run(replica._heartbeat_at - host.clock(cluster.now) - 0.01)
    cluster.stall(victim, 7.9)  # just before its next heartbeat
    cluster.run(begun_s)
    non_neighbours = [
        n for n in cluster.running() if n != victim and victim not in cluster.replica(n).membership.linked
    ]
    prober = (non_neighbours or ["node000"])[0]
    cluster.replica(prober)._detector._probe(victim, cluster.hosts[prober].clock(cluster.now))
    cluster.run(4.0)
    assert Visibility.LAST in cluster.views(victim)
    cluster.run(16.0)
    assert counted(cluster, "suspicions") >= min(2, size - 1)
    assert counted(cluster, "downs") == 0


@pytest.mark.parametrize("size", [2, 3, 5, 12])
def test_a_member_that_wakes_from_a_long_stall_suspects_no_one_and_returns_without_resending_keys(size: int) -> None:
    cluster = acquainted(size)
    cluster.stall("node001", 30.0)
    cluster.run(29.0)
    assert set(cluster.views("node001")) == {Visibility.HIDDEN}
    pulls, rebases = counted(cluster, "pulls"), counted(cluster, "rebases")
    epoch = cluster.replica("node001").me.epoch
    cluster.run(4.0)
    assert not cluster.differences()
    assert cluster.replica("node001").counters.suspicions == 0
    assert cluster.replica("node001").me.epoch == epoch
    assert (counted(cluster, "pulls"), counted(cluster, "rebases")) == (pulls, rebases)


@pytest.mark.parametrize("status", [Status.SUSPECT, Status.DOWN])
@pytest.mark.parametrize(("size", "seeds"), [(2, 60), (3, 60), (5, 60), (40, 3)])
def test_a_false_accusation_is_refuted_everywhere_within_one_dissemination(
    size: int, seeds: int, status: Status
) -> None:
    for seed in range(1, seeds + 1):
        cluster = acquainted(size, seed)
        victim = f"node{size - 1:03}"
        accuser = cluster.replica("node000")
        accused = cluster.replica(victim).me
        for name in cluster.running():
            if name != victim:
                assert cluster.replica(name).membership.others[victim].member.status is Status.ALIVE
        accuser._detector.claims.append(
            Claim(replace(accused, status=status), "node000" if status is Status.SUSPECT else "")
        )
        cluster.run(TURN_S + FLOOD_S)
        assert set(cluster.views(victim)) == {Visibility.NORMAL}, f"seed {seed}"
        assert cluster.replica(victim).counters.refutations == 1, f"seed {seed}"


@pytest.mark.parametrize("size", [2, 3, 5])
def test_an_isolated_member_is_hidden_and_returns_soon_after_the_network_heals(size: int) -> None:
    cluster = acquainted(size)
    cluster.partition(["node000"])
    cluster.run(POWER_LOSS_S)
    for name in cluster.running()[1:]:
        others = cluster.replica(name).membership.others
        assert {o.visibility for n, o in others.items() if n != "node000"} <= {Visibility.NORMAL}
        assert others["node000"].visibility is Visibility.HIDDEN
    cluster.run(ALONE_S - POWER_LOSS_S)
    assert cluster.replica("node000").lookup.members() == [], "it cannot know which side is the cluster"
    cluster.heal()
    cluster.run(HEAL_S)
    assert not cluster.differences()


@pytest.mark.parametrize("size", [2, 3, 5])
def test_the_last_running_member_eventually_hides_all_others(size: int) -> None:
    cluster = acquainted(size)
    for number in range(1, size):
        cluster.crash(f"node{number:03}", silently=True)
    cluster.run(ALONE_S)
    assert cluster.replica("node000").lookup.members() == []
    for number in range(1, size):
        cluster.start(f"node{number:03}", [b"all"])
    cluster.run(HEAL_S)
    assert not cluster.differences()


@pytest.mark.parametrize("size", [2, 3, 5])
def test_a_leaving_member_is_hidden_at_once_and_a_restart_of_all_converges(size: int) -> None:
    cluster = acquainted(size)
    names = cluster.running()
    cluster.leave(names[-1])
    cluster.run(0.1)
    assert set(cluster.views(names[-1])) == {Visibility.HIDDEN}
    cluster.start(names[-1], [b"all"])
    cluster.run(HEAL_S)
    for name in names:
        cluster.crash(name, lose_epoch=name == names[0])
    for name in names:
        cluster.start(name, [b"all"])
    cluster.run(HEAL_S)
    assert not cluster.differences()


def test_a_stale_record_of_a_forgotten_member_is_detected_like_a_failure() -> None:
    """R4: the record of an unknown member is accepted, and that member is probed first."""
    cluster = acquainted(12)
    ghost = replace(cluster.replica("node000").me, name="ghost", epoch=Epoch(1, 1), publish_port=1, router_port=2)
    cluster.replica("node000")._records.learn(Claim(ghost), cluster.hosts["node000"].clock(cluster.now))
    cluster.run(1.5)
    assert set(cluster.views("ghost")) == {Visibility.NORMAL}
    cluster.run(POWER_LOSS_S)
    assert set(cluster.views("ghost")) == {Visibility.HIDDEN}


@pytest.mark.parametrize("size", [2, 3, 5, 40])
@pytest.mark.parametrize("parted_s", [20.0, 100.0])
def test_a_healed_partition_merges_soon_without_hiding_a_member_on_its_own_side(parted_s: float, size: int) -> None:
    cluster = acquainted(size)
    half = [f"node{number:03}" for number in range(size // 2)]
    cluster.partition(half)
    cluster.run(parted_s)
    cluster.add("node000", b"made here")
    cluster.add(f"node{size - 1:03}", b"made there")
    cluster.heal()
    for _ in range(int(HEAL_S / 0.25)):
        cluster.run(0.25)
        for name in cluster.running():
            hidden = [
                m for m, o in cluster.replica(name).membership.others.items() if o.visibility is Visibility.HIDDEN
            ]
            assert not [member for member in hidden if (member in half) == (name in half)]
    assert not cluster.differences()
    found = {len(cluster.replica(name).lookup.holders(b"made here")) for name in cluster.running()[1:]}
    assert found == {1}


@pytest.mark.parametrize("seed", [1, *range(2, 31, 4)])
def test_an_isolated_node_degrades_its_own_health_before_it_suspects_and_recovers(seed: int) -> None:
    cluster = acquainted(12, seed)
    cluster.partition(["node005"])
    cluster.run(15.0)
    assert cluster.replica("node005").counters.suspicions == 0
    assert set(cluster.views("node005")) == {Visibility.HIDDEN}
    cluster.heal()
    cluster.run(12.0)
    assert not cluster.differences()


@pytest.mark.parametrize("size", [2, 3, 12, 40])
def test_a_member_that_accepts_no_connections_is_ranked_last_and_adds_little_traffic(size: int) -> None:
    cluster = acquainted(size)
    before = sum(host.bytes_in for host in cluster.hosts.values())
    cluster.run(20.0)
    idle = (sum(host.bytes_in for host in cluster.hosts.values()) - before) / 20
    shut = f"node{size - 1:03}"
    cluster.close(cluster.running(), shut, list(Port))
    cluster.run(30.0)
    before = sum(host.bytes_in for host in cluster.hosts.values())
    for _ in range(120):
        cluster.run(1.0)
        assert set(cluster.views(shut)) <= {Visibility.LAST, Visibility.HIDDEN}
    assert sum(host.bytes_in for host in cluster.hosts.values()) - before < 1.25 * 120 * idle
    for name in cluster.running()[:-1]:
        assert set(cluster.views(name)) == {Visibility.NORMAL}
    cluster.open()
    cluster.run(RESTORED_S)
    assert set(cluster.views(shut)) == {Visibility.NORMAL}


@pytest.mark.parametrize("size", [3, 12])
def test_a_member_that_becomes_reachable_right_after_a_refutation_recovers_within_a_minute(size: int) -> None:
    cluster = acquainted(size)
    shut = f"node{size - 1:03}"
    cluster.close(cluster.running(), shut, list(Port))
    while cluster.replica(shut).counters.refutations < REFUTATIONS_MIN:
        cluster.run(0.1)
    cluster.open()
    cluster.run(RESTORED_S)
    assert set(cluster.views(shut)) == {Visibility.NORMAL}


@pytest.mark.parametrize("wait_s", [0.1, 0.3, 1.0, 5.0])
@pytest.mark.parametrize("size", [3, 12, 40])
def test_a_crashed_member_is_hidden_in_time_when_another_one_gets_its_address(size: int, wait_s: float) -> None:
    cluster = acquainted(size)
    victim = f"node{size - 1:03}"
    cluster.crash(victim)
    cluster.run(wait_s)
    cluster.start("fresh", [b"all"], instead_of=victim)
    cluster.run(CRASH_S - wait_s)
    for name in set(cluster.running()) - {"fresh"}:
        assert cluster.replica(name).membership.others[victim].visibility is Visibility.HIDDEN
    assert set(cluster.views("fresh")) == {Visibility.NORMAL}


@pytest.mark.parametrize("wait_s", [3.0, 6.0, 8.4])
@pytest.mark.parametrize("size", [2, 3, 12])
def test_reusing_the_address_of_a_member_that_lost_power_does_not_delay_its_detection(size: int, wait_s: float) -> None:
    cluster = acquainted(size)
    victim = f"node{size - 1:03}"
    cluster.crash(victim, silently=True)
    cluster.run(wait_s)
    cluster.start("fresh", [b"all"], instead_of=victim)
    cluster.run(POWER_LOSS_S - wait_s)
    for name in set(cluster.running()) - {"fresh"}:
        assert cluster.replica(name).membership.others[victim].visibility is Visibility.HIDDEN
    cluster.run(GRACE_S)
    assert set(cluster.views(victim)) <= {Visibility.HIDDEN, None}


def test_a_joining_node_gets_the_state_in_parts_and_does_not_forward_it() -> None:
    names = [f"node{number:03}" for number in range(20)]
    faults = Faults(latency_s=(0.0003, 0.0015), ordered=True)
    cluster = Simulation(3, names[:2], faults, check_every=0)
    keys = [b"%033d" % number for number in range(2000)]
    cluster.start_acquainted({name: keys[number * 50 : number * 50 + 1000] for number, name in enumerate(names)})
    cluster.run(12.0)
    before = sum(host.bytes_in for host in cluster.hosts.values())
    cluster.start("newcomer", [b"key"])
    cluster.run(2.0)
    assert not cluster.differences()
    newcomer = cluster.hosts["newcomer"]
    assert newcomer.bytes_in < 20_000 * 3 + 2_000 * 33 + 60_000, "pairs, distinct keys, and records"
    assert sum(host.bytes_in for host in cluster.hosts.values()) - before - newcomer.bytes_in < 150_000


def test_the_largest_set_of_one_owner_arrives_whole() -> None:
    cluster = Simulation(3, ["a"], Faults(ordered=True), check_every=0)
    cluster.start("a", [b"%033d" % number for number in range(65_536)])
    cluster.start("b")
    cluster.run(3.0)
    assert not cluster.differences()
    assert cluster.replica("b").set.index.pairs == 65_536
    cluster.replica("b").check()


@pytest.mark.parametrize("stay", [10, 5_000])
def test_thousands_of_removals_at_once_reach_the_other_replicas(stay: int) -> None:
    cluster = Simulation(3, ["a"], Faults(ordered=True), check_every=0)
    keys = [b"%033d" % number for number in range(10_000)]
    cluster.start("a", keys)
    cluster.start("b")
    cluster.run(3.0)
    assert cluster.replica("b").set.index.pairs == len(keys)
    for key in keys[stay:]:
        cluster.remove("a", key)
    cluster.run(3.0)
    assert not cluster.differences()
    assert cluster.replica("b").set.index.pairs == stay
    cluster.replica("b").check()
