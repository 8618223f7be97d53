"""In a rolling update, one node stops just when the previous one has started and is fetching the index from it."""

from gossip.protocol.anti_entropy import PART_S
from gossip.simulation import Faults, Simulation

NAMES = ["restarted", "leaving", "third", "fourth"]


def test_a_new_node_learns_the_index_promptly_although_a_member_leaves_while_it_joins() -> None:
    late = []
    for step in range(120):
        cluster = Simulation(step, NAMES[1:], Faults(ordered=True), check_every=0, decode_every=50)
        cluster.start_acquainted({name: [name.encode()] for name in NAMES})
        cluster.run(3.0)
        cluster.leave("restarted")
        cluster.run(1.0)
        cluster.start("restarted")
        cluster.run(step % 30 * 0.001)
        cluster.leave("leaving")
        cluster.run(1.0)
        cluster.start("leaving")
        cluster.run(PART_S / 2 - 1.0)
        if not all(cluster.replica("restarted").lookup.holders(name.encode()) for name in NAMES[2:]):
            late.append(step)
    assert not late
