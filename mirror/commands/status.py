"""`skvaller status`: the state of this node's agent, in numbers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mirror.commands import Commands
from mirror.commands.asking import add_asking
from mirror.commands.tables import count_text, duration_text, printable, size_text, table_lines

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare the command."""
    add_asking(
        commands,
        "status",
        "show the state of this node's agent",
        "Show this node's agent, its problems, the size of the cluster and its index, and where content came from.",
        status_lines,
    )


def status_lines(status: dict[str, Any]) -> Iterator[str]:
    """A status (`mirror.admin.api.views.Views.status`) in lines for people."""
    zone = f" in zone {status['zone']}" if status["zone"] else ""
    yield f"{status['name']}{zone}, cluster {status['cluster']}, version {status['version']}"
    runtime = {True: ", which answers", False: ", WHICH DOES NOT ANSWER", None: ""}[status["runtime_answers"]]
    yield f"up for {duration_text(status['uptime_s'])}; its store is {status['store']}{runtime}"
    for problem in status.get("problems", ()):
        yield f"{'PROBLEM' if problem['level'] == 'problem' else problem['level']}: {printable(problem['what'])}"
        if problem.get("why"):
            yield f"  {printable(problem['why'])}"
        yield f"  > {printable(problem['remedy'])}"
    members = ", ".join(f"{count} {state}" for state, count in sorted(status["members"].items()))
    yield f"members: {members}"
    index = status["index"]
    behind = f", {index['owners_behind']} members behind by {index['lag_seconds']:.1f} s" * bool(index["owners_behind"])
    yield f"index: {index['keys']:,} objects and tags, {index['pairs']:,} with their holders{behind}"
    slots = f"{status['uploads']} of {status['upload_slots']} upload slots in use"
    yield f"in flight: {count_text(status['transfers'], 'object')}; {slots}"
    new = status.get("new_containers", {})
    if any(new.values()):
        yield f"new containers: {new['here']} of {sum(new.values())} found their image here"
    total = sum(status["client_bytes"].values())
    repeated = status.get("repeated_bytes", 0)  # served for a prefetch, and again for the pull
    if not total:
        yield "served to this node's runtime: nothing yet"
        return
    share = 1 - min(1, status["upstream_bytes"] / max(1, total - repeated))
    yield f"served to this node's runtime: {size_text(total - repeated)}, {share:.0%} of it not from registries"
    rows = [[source.replace("_", " "), size_text(size)] for source, size in sorted(status["client_bytes"].items())]
    yield from table_lines(["source", "bytes "], rows)
    if repeated:
        yield f"{size_text(repeated)} of these were prefetched and then pulled, and count once in the total"
