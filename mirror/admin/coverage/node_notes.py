"""Words what a report says about nodes, for both `skvaller images --at-risk` and the live page."""

from typing import TYPE_CHECKING, Any, Final

from mirror.admin.coverage.totals import SENTENCE_NAMES_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping

_TEXTS: Final = {
    "unreported_nodes": (
        "These nodes do not report their containers",
        "Run `skvaller doctor` there. An agent sees only containerd and Docker, and at most 2,048 images.",
    ),
    "unchecked_nodes": (
        "These nodes could not be checked",
        "Their peer port or runtime does not answer. Run `skvaller doctor` there.",
    ),
}


def node_notes(report: Mapping[str, Any]) -> list[dict[str, str]]:
    """Name the nodes that leave the check incomplete, with the remedies."""
    notes = []
    for field, (what, remedy) in _TEXTS.items():
        if (nodes := report.get(field)) and nodes["count"]:
            names = nodes["names"][:SENTENCE_NAMES_MAX]
            more = nodes["count"] - len(names)
            rest = f" and {more:,} more" if more else ""
            notes.append({"what": f"{what}: {', '.join(names)}{rest}.", "remedy": remedy})
    return notes
