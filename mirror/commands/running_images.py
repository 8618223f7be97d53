"""Requests and formats the report on running images (`mirror.admin.coverage`), for `skvaller images`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from mirror.admin.api.client import ask_agent
from mirror.commands.tables import printable, size_text, table_lines

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

NAMES_WIDTH_MAX: Final = 24
"""The width within which a table names several nodes. It always names the first."""
NOT_COVERED: Final = 1
INCOMPLETE: Final = 3


def ask_running(agent: str) -> Any:
    """Request the report, and again for as long as the agent makes progress with it. Raises `AgentError`."""
    before = float("inf")
    while 0 < (report := ask_agent(agent, "running"))["unchecked"] < before:
        before = report["unchecked"]
    return report


def exit_code(report: Mapping[str, Any]) -> int:
    """Return 0 only if every running image is known to be covered."""
    if report["covered"] + report["unchecked"] < report["total"]:
        return NOT_COVERED
    return INCOMPLETE if report["unchecked"] or report["unreported_nodes"]["count"] else 0


def running_lines(report: Mapping[str, Any]) -> Iterator[str]:
    """Format all running images as a table, followed by the summary."""
    yield from _table(report["images"])
    yield _summary(report)
    if any(row["risk"] for row in report["images"]):
        yield "`skvaller images --at-risk` shows the reasons and remedies."


def risk_lines(report: Mapping[str, Any]) -> Iterator[str]:
    """Format a report that has only images at risk. Those with the same reason and remedy share a table."""
    groups: dict[tuple[str, str], list[Mapping[str, Any]]] = {}
    for row in report["images"]:
        groups.setdefault((row["reason"], row["remedy"]), []).append(row)
    for (reason, remedy), rows in groups.items():
        yield printable(reason)
        yield from (f"  {line}" for line in _table(rows))
        yield f"  > {printable(remedy)}"
        yield from (f"    {printable(each)}" for each in dict.fromkeys(row["command"] for row in rows) if each)
        yield ""
    if report["unreported_nodes"]["count"]:
        yield f"These nodes do not report their containers: {_nodes_text(report['unreported_nodes'])}."
        yield "  > Run `skvaller doctor` there. An agent sees only the containers of containerd and Docker."
        yield ""
    yield _summary(report)


def _summary(report: Mapping[str, Any]) -> str:
    return f"{printable(report['summary']).capitalize()}."


def _table(rows: list[Mapping[str, Any]]) -> Iterator[str]:
    headings = ("RUNNING IMAGE", "DIGEST", "PLATFORM", "SIZE ", "RUNS ON", "SERVED BY", "RISK")
    return table_lines(headings, [[printable(cell) for cell in _cells(row)] for row in rows])


def _cells(row: Mapping[str, Any]) -> list[str]:
    holders = _nodes_text(row["holders"]) or ("several together" if row["covered"] else "-")
    is_replaced = row["covered"] and row["resolves_to"] != row["digest"]
    return [
        row["name"].partition("@")[0],
        row["digest"][:19],
        row["platform"].removeprefix("linux/"),
        "?" if row["size"] is None else size_text(row["size"]),
        _nodes_text(row["running_on"]),
        holders + " (the tag's newer image)" * is_replaced,
        (row["risk"] or "-").replace("_", " "),
    ]


def _nodes_text(nodes: Mapping[str, Any]) -> str:
    names = list(nodes["names"])
    while len(names) > 1 and len(",".join(names)) > NAMES_WIDTH_MAX:
        names.pop()
    more = nodes["count"] - len(names)
    return ",".join(names) + (f" and {more:,} more" if more else "")
