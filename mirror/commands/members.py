"""`skvaller members`: the cluster, as this machine's agent sees it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mirror.commands.asking import add_view_command
from mirror.commands.tables import printable, table_lines

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator

    from mirror.commands import Commands


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare the command."""
    add_view_command(
        commands,
        "members",
        "list the nodes of the cluster",
        "List the nodes that this machine's agent knows, each with its number of objects and its state: alive, "
        "suspect (silent or reported as failing), down or left. An asterisk marks this node.",
        member_lines,
    )


def member_lines(members: list[dict[str, Any]]) -> Iterator[str]:
    """Format the result of `mirror.admin.api.views.Views.members` as a table."""
    rows = [
        [
            printable(each["name"]) + "*" * each["me"] + " (job agent)" * each.get("jobs", False),
            each["state"] + " (drained)" * each.get("drained", False),
            printable(each["zone"]) or "-",
            printable(each["address"]),
            f"{each.get('objects', each['keys']):,}",
        ]
        for each in members
    ]
    return table_lines(["name", "state", "zone", "address", "objects "], rows)
