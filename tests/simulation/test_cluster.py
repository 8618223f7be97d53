"""Simulated clusters keep their invariants under faults, and converge once the network has healed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from gossip.simulation import Simulation
from gossip.state import membership
from gossip.state.membership import Visibility
from tests.simulation.disturbances import cluster_of, play
from tests.support.repetitions import first_in_ci

CONVERGENCE_S = 20.0
"""Simulated seconds. By then an unresponsive member is hidden, and a lost member has been contacted again."""

ROOT = Path(__file__).parent.parent.parent


def settle(cluster: Simulation) -> list[str]:
    """Heal the network, wait for convergence, and return the remaining differences."""
    cluster.heal()
    cluster.run(CONVERGENCE_S)
    return cluster.differences()


@pytest.mark.parametrize("seed", range(25))
def test_after_any_faults_a_healed_cluster_agrees(seed: int) -> None:
    cluster = play(seed, 3 + seed % 10)
    assert not settle(cluster), f"repeat with play({seed}, {3 + seed % 10})"
    for name in cluster.running():
        counters = cluster.replica(name).counters
        assert counters.audit_mismatches == 0, f"repeat with play({seed}, {3 + seed % 10})"
        assert counters.conflicts == 0


def test_a_seed_gives_one_history_whatever_the_hash_seed() -> None:
    code = "from tests.simulation.disturbances import play; print(play(5, 6).trace)"
    traces = set()
    for hash_seed in ("0", "1"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)}
        run = subprocess.run(
            [sys.executable, "-c", code], env=environment, cwd=ROOT, capture_output=True, text=True, check=True
        )
        traces.add(run.stdout)
    assert len(traces) == 1
    assert play(5, 6).trace + "\n" in traces


def holders(cluster: Simulation, at: str, key: bytes) -> list[str]:
    return [member.name for member in cluster.replica(at).lookup.holders(key)]


def test_a_change_after_a_quiet_time_is_everywhere_within_one_latency() -> None:
    cluster = cluster_of("a", "b", "c")
    cluster.add("a", b"key")
    cluster.run(0.003)
    assert holders(cluster, "b", b"key") == holders(cluster, "c", b"key") == ["a"]
    cluster.run(0.2)
    cluster.remove("a", b"key")
    cluster.run(0.003)
    assert holders(cluster, "b", b"key") == []


def test_a_burst_of_changes_goes_in_few_messages() -> None:
    cluster = cluster_of("a", "b")
    before = cluster.events
    for number in range(500):
        cluster.add("a", b"key%d" % number)
    cluster.run(0.15)
    assert holders(cluster, "b", b"key499") == ["a"]
    assert cluster.events - before < 600, "500 timers and a few messages"


def test_a_crashed_member_is_ranked_last_then_hidden_and_a_returned_one_is_back() -> None:
    cluster = cluster_of("a", "b", "c")
    for name in ("b", "c"):
        cluster.add(name, b"key")
    cluster.run(1.0)
    cluster.crash("b")
    cluster.run(4.6)
    assert holders(cluster, "a", b"key") == ["c", "b"]
    cluster.run(5.0)
    assert holders(cluster, "a", b"key") == ["c"]
    cluster.start("b", [b"key"])
    cluster.run(1.0)
    assert sorted(holders(cluster, "a", b"key")) == ["b", "c"]


def test_a_restart_with_the_same_content_sends_none_of_it() -> None:
    cluster = cluster_of("a", "b", "c")
    keys = [b"key%d" % number for number in range(100)]
    for key in keys:
        cluster.add("b", key)
    cluster.run(3.0)
    cluster.crash("b")
    cluster.run(0.5)
    before = {name: cluster.replica(name).counters.pulls for name in ("a", "c")}
    cluster.start("b", keys)
    cluster.run(0.01)
    cluster.run(4.0)
    assert not cluster.differences()
    for name in ("a", "c"):
        assert cluster.replica(name).counters.rebases > 0
        assert cluster.replica(name).counters.pulls == before[name]


def test_a_member_that_leaves_is_hidden_at_once() -> None:
    cluster = cluster_of("a", "b", "c")
    cluster.add("b", b"key")
    cluster.run(1.0)
    cluster.leave("b")
    cluster.run(0.01)
    assert holders(cluster, "a", b"key") == []
    assert holders(cluster, "c", b"key") == []


def test_a_lost_epoch_is_learned_again() -> None:
    cluster = cluster_of("a", "b", "c")
    cluster.add("c", b"old")
    for _ in range(3):
        cluster.crash("c")
        cluster.start("c", [b"old"])
        cluster.run(2.0)
    cluster.crash("c", lose_epoch=True)
    cluster.start("c", [b"new"])
    cluster.run(5.0)
    assert not cluster.differences()
    assert holders(cluster, "a", b"new") == ["c"]
    assert holders(cluster, "a", b"old") == []
    assert cluster.hosts["c"].counter == 5


@pytest.mark.parametrize("seed", first_in_ci(4, range(1, 11)))
def test_the_sides_of_a_partition_rank_each_other_last_then_hide_each_other_and_merge_after_it_heals(
    seed: int,
) -> None:
    names = ["a", "b", "c", "d", "e", "f"]
    cluster = cluster_of(*names, seed=seed)
    cluster.partition(names[:3])
    cluster.run(13.5)  # the first DOWN members may be hidden until the mass failure is recognized
    members = [member.name for member in cluster.replica("a").lookup.members()]
    assert members == names[1:], "half of the cluster down at once: rather this half is cut off"
    assert Visibility.NORMAL not in cluster.views("d")[:3]
    cluster.run(65.0)
    assert [member.name for member in cluster.replica("a").lookup.members()] == ["b", "c"]
    cluster.add("f", b"key")
    cluster.heal()
    cluster.run(15.0)
    assert not cluster.differences()
    assert holders(cluster, "a", b"key") == ["f"]


def leap(cluster: Simulation, gone: str, seconds: float) -> None:
    """Move the time at which a member failed into the past, on all nodes."""
    for name in cluster.running():
        cluster.replica(name).membership.others[gone].gone_at -= seconds


def test_a_member_that_is_gone_is_forgotten_by_all_and_does_not_return_as_a_ghost() -> None:
    cluster = cluster_of("a", "b", "c")
    cluster.add("c", b"key")
    cluster.run(1.0)
    cluster.crash("c")
    cluster.run(10.0)
    leap(cluster, "c", membership.DROP_S)
    cluster.run(1.0)
    for name in ("a", "b"):
        assert cluster.replica(name).set.index.pairs == 0, "its content is dropped first"
        assert "c" in cluster.replica(name).membership.others
    cluster.start("newcomer")
    cluster.run(5.0)
    assert "c" not in cluster.replica("newcomer").membership.others, "nobody learns of the dead"
    for name in ("a", "b"):
        cluster.replica(name).membership.others["c"].gone_at -= cluster.replica(name).config.forget_s
    cluster.run(20.0)
    for name in ("a", "b", "newcomer"):
        assert "c" not in cluster.replica(name).membership.others


def test_one_of_two_nodes_with_the_same_name_stops() -> None:
    cluster = cluster_of("a", "b", "twin")
    twin = cluster.hosts.pop("twin")
    cluster.hosts["first twin"] = twin
    first = twin.replica
    assert first is not None
    cluster.start("twin")
    before = cluster.events
    cluster.run(10.0)
    assert cluster.events - before < 2000
    assert [twin.replica, cluster.hosts["twin"].replica].count(None) == 1
    assert sorted(member.name for member in cluster.replica("a").lookup.members()) == ["b", "twin"]
