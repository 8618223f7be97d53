"""A running cluster upgrades to the next protocol version, and downgrades again.

There is no next version yet. The newer nodes here run the current code with a higher version number, and the older
nodes drop messages of that version. `tests.unit.gossip.wire.test_codec` freezes the bytes of the current version.
"""

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from gossip.protocol.replica import Replica
from gossip.simulation import Faults, Simulation
from gossip.state.membership import PROTOCOL
from gossip.wire import codec

if TYPE_CHECKING:
    from gossip.simulated_network import Machine
    from gossip.wire.messages import Message, Sender

NEXT = PROTOCOL + 1
MEET_S = 5.0


class Mixed(Simulation):
    """A cluster in which the nodes in `newer` support the next version. `refused` counts the dropped messages."""

    newer: set[str]
    refused = 0

    def dispatch(self, host: Machine, sender: Sender, message: Message, receivers: list[tuple[Machine, int]]) -> None:
        able = [(other, life) for other, life in receivers if sender.protocol != NEXT or other.name in self.newer]
        self.refused += len(receivers) - len(able)
        super().dispatch(host, sender, message, able)

    def spoken(self) -> set[int]:
        """Return the protocol versions that the running nodes send."""
        return {self.replica(name).sender().protocol for name in self.running()}


@pytest.fixture(name="mixed", params=[1, 8])
def fixture_mixed(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Mixed:
    cluster = Mixed(request.param, ["node0", "node1"], Faults(ordered=True))
    cluster.newer = set()

    def create(*arguments: object, **options: object) -> Replica:
        replica = Replica(*arguments, **options)  # type: ignore[arg-type]
        if replica.me.name in cluster.newer:
            replica.membership.me = replace(replica.me, protocol=NEXT)
            replica._links.protocol = replica.membership.protocol()
        return replica

    monkeypatch.setattr("gossip.simulation.Replica", create)
    monkeypatch.setattr(codec, "PROTOCOL", NEXT)
    return cluster


def restart(cluster: Mixed, name: str, *, newer: bool) -> None:
    cluster.leave(name)
    (cluster.newer.add if newer else cluster.newer.discard)(name)
    cluster.start(name, [name.encode(), b"all"])
    cluster.run(MEET_S)
    assert not cluster.differences()
    cluster.add(name, b"news of " + name.encode())
    cluster.run(0.5)
    assert not cluster.differences()


@pytest.mark.parametrize("size", [2, 3, 12])
def test_a_cluster_upgrades_and_downgrades_and_uses_the_version_that_all_support(mixed: Mixed, size: int) -> None:
    names = [f"node{number}" for number in range(size)]
    for name in names:
        mixed.start(name, [name.encode(), b"all"])
    mixed.run(MEET_S)
    for name in names:
        assert mixed.spoken() == {PROTOCOL}
        restart(mixed, name, newer=True)
    assert mixed.spoken() == {NEXT}
    assert mixed.refused == 0, "an older one was never spoken to in words that it does not know"
    restart(mixed, names[-1], newer=False)
    assert mixed.spoken() == {PROTOCOL}
    restart(mixed, names[-1], newer=True)
    assert mixed.spoken() == {NEXT}
