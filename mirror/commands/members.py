"""`skvaller members`: the cluster, as this machine's agent sees it."""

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
    return table_lines(["name", "state", "zone", "address", "objects "], [_cells(each) for each in members])


def _cells(member: dict[str, Any]) -> list[str]:
    name = printable(member["name"])
    if member["me"]:
        name += "*"
    if member.get("jobs"):
        name += " (job agent)"
    state = member["state"]
    if member.get("drained"):
        state += " (drained)"
    if not member.get("mirroring", True):
        state += " (switched off)"
    objects = member.get("objects", member["keys"])
    return [name, state, printable(member["zone"]) or "-", printable(member["address"]), f"{objects:,}"]
