"""`skvaller images --at-risk --wait`: repeat the report until the spare copies are complete, and show the progress.

The command may run right after an installation. Its agent may then not listen yet, or know neither the other nodes nor
the workloads, and its report would be green only because it is empty.
"""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING, Any, Final

from mirror.admin.api.client import NoAgentError
from mirror.admin.coverage.gaps import Gap
from mirror.admin.coverage.risks import RESTORABLE
from mirror.commands.tables import printable

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

INTERVAL_S: Final = 2.0
REPEAT_S: Final = 30.0
"""The interval at which unchanged progress is printed again. Load balancers close an idle `kubectl exec`."""


def await_cover(ask: Callable[[], dict[str, Any]], timeout_s: float) -> tuple[dict[str, Any], bool]:
    """Return the last report, and whether the time ran out. Raises `AgentError`."""
    began, printed, printed_at = time.monotonic(), "", 0.0
    while True:
        elapsed_s = time.monotonic() - began
        try:
            report = ask()
        except NoAgentError as error:
            if elapsed_s >= timeout_s:
                raise
            progress = f"The agent does not answer: {error.why}."
        else:
            if not (progress := _pending(report)) or elapsed_s >= timeout_s:
                return report, bool(progress)
        if progress != printed or elapsed_s >= printed_at + REPEAT_S:
            minutes, seconds = divmod(int(elapsed_s), 60)
            print(f"{minutes}:{seconds:02} {printable(progress)}", file=sys.stderr, flush=True)
            printed, printed_at = progress, elapsed_s
        time.sleep(min(INTERVAL_S, timeout_s - elapsed_s))


def _pending(report: Mapping[str, Any]) -> str:
    """Describe what may still change without the operator. Empty if waiting cannot improve the report."""
    if report.get("joining"):
        return "The agent is still joining the cluster."
    for gap in report.get("gaps", ()):
        if gap["gap"] in {Gap.LIST_MISSING, Gap.NO_LASTING_NODE}:  # a cloud labels a new node late
            return str(gap["what"])
    summary = f"{report['summary'].capitalize()}."
    if report.get("copying") or report["unchecked"] or report["unreported_nodes"]["count"]:
        return summary
    # The agents try a failed copy again, and a node that starts may take it.
    stuck = (row for row in report["images"] if row.get("gets_copies") and row["risk"] in RESTORABLE)
    return next((f"{summary} {row['name']}: {row['remedy']}" for row in stuck), "")
