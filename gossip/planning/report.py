"""The results of a scenario. Times are simulated seconds, and traffic is what a node receives."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gossip.planning.scenario import Scenario


@dataclass(frozen=True, slots=True)
class Propagation:
    """The latency of changes to each other node.

    `when` is the phase in which they were made: quiet (before the first event), roll-out, partition or later. `missing`
    counts the pairs of a change and a running node that it had not reached by the end.
    """

    when: str
    changes: int
    p50_s: float | None
    p99_s: float | None
    max_s: float | None
    missing: int


@dataclass(frozen=True, slots=True)
class Traffic:
    """The traffic per node and second: the average, and the peak of any node. `when` is quiet, roll-out or whole."""

    when: str
    bytes_in: float
    messages_in: float
    bytes_in_max: float


@dataclass(frozen=True, slots=True)
class Detection:
    """The time from a failure to its detection, or None if it was not detected before the end.

    `suspected_s` and `hidden_first_s` are for the first failed node and observer, `hidden_everywhere_s` for the last.
    """

    what: str
    at_s: float
    nodes: int
    suspected_s: float | None
    hidden_first_s: float | None
    hidden_everywhere_s: float | None


@dataclass(frozen=True, slots=True)
class Healing:
    """The recovery from a partition.

    `healed_s` is the time from its end until all nodes saw each other, or None if that did not happen before the next
    partition or the end. `hidden_within_max` is the peak number of pairs on one side in which one node hid the other.
    """

    at_s: float
    for_s: float
    healed_s: float | None
    hidden_within_max: int


@dataclass(frozen=True, slots=True)
class Second:
    """The figures for one second.

    They are the average bytes per node, the latency of the changes made in it, the pairs of connected running nodes in
    which one hides the other, and the false suspicions.
    """

    at_s: int
    bytes_in: float
    p99_s: float | None
    hidden_pairs: int
    accusations: int


@dataclass(frozen=True, slots=True)
class Report:
    """The results of a run. `complete` is false if it was stopped early, after `simulated_s`.

    `accusations` and `false_downs` count suspicions and DOWN records of nodes that were running and connected to the
    member that raised them. That includes nodes in a long pause.
    """

    scenario: Scenario
    model: str
    complete: bool
    simulated_s: float
    propagation: tuple[Propagation, ...]
    traffic: tuple[Traffic, ...]
    detections: tuple[Detection, ...]
    healings: tuple[Healing, ...]
    accusations: int
    false_downs: int
    hidden_pairs_max: int
    timeline: tuple[Second, ...]

    def as_dict(self) -> dict[str, Any]:
        """Return the report as JSON-compatible values."""
        return asdict(self)


def quantile(ordered: Sequence[float], part: float) -> float | None:
    """Return the smallest of the sorted values that a share `part` (0 to 1) of them does not exceed."""
    return ordered[max(0, math.ceil(part * len(ordered)) - 1)] if ordered else None
