"""Checks that the cluster's running images would survive an outage of their registry (`mirror.admin.coverage`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from mirror.admin.doctor.findings import Finding, Level

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mirror.admin.doctor.facts import NodeFacts

NAMED_MAX: Final = 3


def check_running_images(facts: NodeFacts) -> Iterator[Finding]:
    """Warn about running images that no node can serve. Those that the operator's rules exclude get only a hint."""
    report = facts.running
    if not report.get("total"):
        return
    what = f"{report['summary']}."
    if report["covered"] == report["total"]:
        yield Finding("coverage", Level.OK, what)
        return
    names = list(dict.fromkeys(row["name"] for row in report["images"] if not row["covered"]))
    named = ", ".join(names[:NAMED_MAX]) + " and others" * (len(names) > NAMED_MAX)
    yield Finding(
        "coverage",
        Level.WARNING if report["unservable"] else Level.HINT,
        what,
        f"In an outage, another node may be unable to pull {named}.",
        "`skvaller images --at-risk` shows the reasons and remedies.",
    )
