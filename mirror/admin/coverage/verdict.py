"""Reduces a report to one result: the exit code of `skvaller images --at-risk`, and the same for the dashboard."""

from typing import TYPE_CHECKING, Any, Final

from mirror.admin.coverage.gaps import INCOMPLETE_LIST, Gap
from mirror.admin.coverage.risks import NOT_CHECKED, Risk

if TYPE_CHECKING:
    from collections.abc import Mapping

NOT_COVERED: Final = 1
INCOMPLETE: Final = 3


def exit_code(report: Mapping[str, Any]) -> int:
    """Return 0 only if every image of the report is known to be covered, by a lasting node if any are chosen."""
    gaps = {each["gap"] for each in report.get("gaps", ())}
    will_not_last = report.get("no_lasting_copy") or Gap.NO_LASTING_NODE in gaps
    if will_not_last or report["covered"] + report["unchecked"] < report["total"]:
        return NOT_COVERED
    unknown_nodes = report["unreported_nodes"]["count"] or report.get("unchecked_nodes", {}).get("count")
    return INCOMPLETE if report["unchecked"] or unknown_nodes or gaps & INCOMPLETE_LIST else 0


def check_result(report: Mapping[str, Any]) -> str:
    """Name the exit code. A failure is `copying` if the copies that are being made will end it."""
    if (code := exit_code(report)) != NOT_COVERED:
        return "incomplete" if code else "covered"
    failing = (row for row in report["images"] if row["risk"] not in {None, Risk.SINGLE_HOLDER, *NOT_CHECKED})
    has_nodes = all(each["gap"] != Gap.NO_LASTING_NODE for each in report["gaps"])
    return "copying" if has_nodes and all(row["copying"] for row in failing) else "not_covered"
