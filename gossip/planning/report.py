"""The results of a simulated scenario (`gossip.planning.scenario`).

Times are simulated seconds, and traffic is what a node receives. A *change* is an update of one node's keys. A node
*hides* a member when it leaves that member out of its query results, because it takes it for dead.

In a large rollout, only a sample of the changes is measured and counted. Two nodes that hide each other count as two
pairs.
"""

import math
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gossip.planning.scenario import Scenario


@dataclass(frozen=True, slots=True)
class Propagation:
    """The time that changes took to reach each other node.

    `when` is the phase in which the changes were made: quiet (before the first event), roll-out, partition or later.
    `missing` counts each change once for every running node that it had not reached by the end.
    """

    when: str
    changes: int
    p50_s: float | None
    p99_s: float | None
    max_s: float | None
    missing: int


@dataclass(frozen=True, slots=True)
class Traffic:
    """The traffic that a node receives in a second.

    - `when`: the phase, which is quiet, roll-out or whole.
    - `bytes_in`, `messages_in`: the averages over all nodes and seconds.
    - `bytes_in_max`: the highest value of any node in any second.
    """

    when: str
    bytes_in: float
    messages_in: float
    bytes_in_max: float


@dataclass(frozen=True, slots=True)
class Detection:
    """The times from a failure to its detection. A time is None if that stage was not reached before the end.

    - `what`: "crash" or "power loss".
    - `at_s`, `nodes`: when the failure happened, and how many nodes failed.
    - `suspected_s`: until any node suspected one of the failed nodes.
    - `hidden_first_s`: until any node hid one of the failed nodes.
    - `hidden_everywhere_s`: until all running nodes hid all of the failed nodes.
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

    - `at_s`, `for_s`: when the partition began, and how long it lasted.
    - `healed_s`: the time from the end of the partition until all nodes saw each other. It is None if that did not
      happen before the next partition or the end of the run.
    - `hidden_within_max`: the peak number of pairs of nodes on the same side in which one node hid the other.
    """

    at_s: float
    for_s: float
    healed_s: float | None
    hidden_within_max: int


@dataclass(frozen=True, slots=True)
class Second:
    """The figures for one second.

    - `bytes_in`: the average number of bytes that a node received.
    - `p99_s`: the 99th percentile of the latency of the changes made in this second, or None if there are none.
    - `hidden_pairs`: the peak number of pairs of connected, running nodes in which one node hid the other.
    - `accusations`: the number of false suspicions.
    """

    at_s: int
    bytes_in: float
    p99_s: float | None
    hidden_pairs: int
    accusations: int


@dataclass(frozen=True, slots=True)
class Report:
    """The results of a run. `complete` is false if it was stopped early, after `simulated_s`.

    - `model`: "full" for a run with real replicas, or "reduced" for the simplified model of large clusters.
    - `accusations`, `false_downs`: the numbers of false suspicions and of false DOWN records. They are false if the
      node was running and connected to the member that raised them, even if the node was in a long pause.
    - `hidden_pairs_max`: the highest `Second.hidden_pairs` of the run.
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
    """Return a quantile of the sorted values `ordered`, or None if there are none. `part` is 0.5 for the median."""
    return ordered[max(0, math.ceil(part * len(ordered)) - 1)] if ordered else None
