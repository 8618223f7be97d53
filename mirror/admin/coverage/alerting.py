"""Turns reports into the metric `skvaller_cover_gaps`, on which the alert about spare copies is based.

A report covers the whole cluster, so only `WATCHERS` agents build one regularly. Each new image lacks its copies for a
few minutes, and in a busy cluster some image always does. Prometheus sees only a number and cannot tell that from one
image that stays at risk. So an image counts only when successive reports have shown it.

| the metric's `reason` | meaning |
|---|---|
| `no_lasting_copy` | No permanent node has an image. |
| `unservable_listed_image` | No node can serve a workload image. |
| `no_grant` | The pods of a private image would be refused, for example because their pull secret does not work. |
| `agent_stopped` | Only a node whose agent has stopped has a running image. |
| `no_lasting_node` | No agent's node matches the settings for permanent nodes. |
| `no_space` | Copies have reached their limit, or a disk is full. |
| `list_missing`, `list_stale` | The list of workload images is missing, unreadable or more than two hours old. |
| `list_cut` | The workloads name more images than the list can hold. |
"""

from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from mirror.admin.coverage.gaps import Gap
from mirror.admin.coverage.risks import UNSERVABLE, Risk
from mirror.admin.coverage.totals import is_running
from mirror.p2p.cluster.rendezvous import by_weight

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

WATCHERS: Final = 2
"""The number of agents that export the metric. With two, an alert continues while one of them is replaced."""
WATCH_INTERVAL_S: Final = 300.0
REPORTS_MIN: Final = 4
"""The number of successive reports that must show a gap. They span 15 minutes, and two copies take about six."""
UNSERVABLE_LISTED: Final = "unservable_listed_image"
_RISKS: Final = (Risk.NO_LASTING_COPY, Risk.NO_GRANT, Risk.AGENT_STOPPED)
REASONS: Final = (UNSERVABLE_LISTED, *_RISKS, *Gap)


def watchers(nodes: Collection[str], lasting: Collection[str]) -> list[str]:
    """Choose the nodes that export the metric. Lasting ones come first, because a new watcher counts from zero."""
    return sorted(by_weight(nodes, b"cover"), key=lambda name: name not in lasting)[:WATCHERS]


class PersistentGaps:
    """Counts the gaps and the images at risk that do not go away."""

    def __init__(self) -> None:
        self._reports: dict[tuple[str, ...], int] = {}

    def count(self, report: Mapping[str, Any]) -> dict[str, int]:
        """Take the next report, which is empty if this node is no watcher, and return the count for each reason."""
        seen: list[tuple[str, ...]] = [(each["gap"],) for each in report.get("gaps", ())]
        for row in report.get("images", ()):
            if row["risk"] in _RISKS:
                seen.append((row["risk"], row["name"], row["resolves_to"]))
            elif row["risk"] in UNSERVABLE and not is_running(row):  # running images have their own metric
                seen.append((UNSERVABLE_LISTED, row["name"], row["resolves_to"]))
        self._reports = {each: self._reports.get(each, 0) + 1 for each in seen}
        counts = Counter(each[0] for each, reports in self._reports.items() if reports >= REPORTS_MIN)
        return {reason: counts[reason] for reason in REASONS}
