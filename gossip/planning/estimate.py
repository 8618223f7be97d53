"""Estimates the CPU time that each simulated second of a scenario takes.

A scenario runs in the *full* model, which simulates the real protocol, or in the simpler *reduced* model for large
clusters (`gossip.planning.reduced`). Each has its own formula.

The costs are seconds, measured on one core of a small cloud machine. On other machines the total is off, but the
estimates still show which share of a run is done.
"""

import math
from typing import TYPE_CHECKING, Final

from gossip.planning.full import SETTLE_S
from gossip.state import overlay

if TYPE_CHECKING:
    from gossip.planning.scenario import Scenario

MEET_S: Final = 12e-6
"""The cost for one node of learning one member."""
HOLD_S: Final = 2e-6
"""The cost for one node of learning one digest of a member."""
EVENT_S: Final = 60e-6
"""The cost of one received message or timer."""
DUE_PER_S: Final = 5.0
"""The number of timers that fire on a node each second."""
ENTRY_S: Final = 9e-6
"""The cost of one addition in a message."""
CLAIM_S: Final = 4e-6
"""The cost of one member record in a message."""
CLAIMS_PER_PAIR: Final = 6.0
"""The number of records sent for each pair of separated nodes when a partition starts or heals."""
DERIVE_S: Final = 30e-6
"""The cost of a failure for each pair of nodes. Every node recomputes its rings several times."""
REDUCED_EVENT_S: Final = 7e-6
"""The cost of one message or timer in the reduced model, in a small cluster."""
REDUCED_NODES: Final = 10_000
"""The cluster size at which a message in the reduced model costs twice as much as in a small cluster."""
FLOODS_PER_DEATH: Final = 4.0
"""The number of records that one failure spreads to all nodes in the reduced model."""
BATCHES_PER_S: Final = 3.0
"""The number of publications of one node in a second while many sets change (`gossip.protocol.pacing`)."""


def estimate(scenario: Scenario) -> list[float]:
    """Return the estimated cost of a scenario's setup, followed by that of each simulated second."""
    per_second = _full if scenario.full else _reduced
    nodes = scenario.nodes
    setup = nodes * math.log2(nodes) * 1e-5
    if scenario.full:
        setup = nodes**2 * (MEET_S + scenario.digests * HOLD_S) + SETTLE_S * _idle(scenario)
    return [setup, *(per_second(scenario, second) for second in range(math.ceil(scenario.end_s)))]


def _full(scenario: Scenario, second: int) -> float:
    """Return the cost of one simulated second in the full model.

    The work for a failure or for the start of a partition is spread over 10 seconds, and that for healing over 5.
    """
    nodes = scenario.nodes
    links = _links(scenario)
    work = _idle(scenario) + scenario.adds_per_s * links * EVENT_S
    if _in_rollout(scenario, second):
        batches = min(BATCHES_PER_S, scenario.rollout_rate)
        work += links * (batches * EVENT_S + scenario.rollout_rate * ENTRY_S)
    for death in scenario.deaths:
        if death.at_s <= second < death.at_s + 10:
            work += nodes**2 * DERIVE_S / 10
    for partition in scenario.partitions:
        pairs = 2 * partition.share * (1 - partition.share) * nodes**2
        flood = pairs * links / nodes * CLAIMS_PER_PAIR * CLAIM_S
        if partition.at_s <= second < partition.at_s + 10:
            work += flood / 10
        if 0 <= second - partition.at_s - partition.for_s < 5:
            work += flood / 5
    return work


def _idle(scenario: Scenario) -> float:
    """Return the cost of a second in which nothing changes: the timers, and one message on each link."""
    return (scenario.nodes * DUE_PER_S + _links(scenario)) * EVENT_S


def _reduced(scenario: Scenario, second: int) -> float:
    """Return the cost of one simulated second in the reduced model. A failure's messages are spread over 10 seconds."""
    messages = min(scenario.adds_per_s, BATCHES_PER_S) * _links(scenario)
    if _in_rollout(scenario, second):
        messages = BATCHES_PER_S * _links(scenario)
    deaths = sum(death.at_s <= second < death.at_s + 10 for death in scenario.deaths)
    messages += deaths * FLOODS_PER_DEATH * _links(scenario) / 10
    return (messages + scenario.nodes) * REDUCED_EVENT_S * (1 + scenario.nodes / REDUCED_NODES)


def _in_rollout(scenario: Scenario, second: int) -> bool:
    return bool(scenario.rollout_rate) and 0 <= second + 0.5 - scenario.rollout_at_s < scenario.rollout_for_s


def _links(scenario: Scenario) -> float:
    """Return the number of subscriptions in the cluster. Two neighbours have two, one in each direction."""
    nodes = scenario.nodes
    return nodes * (nodes - 1 if overlay.mesh(nodes) else 2 * overlay.rings(nodes))
