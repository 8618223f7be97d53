"""Names the other nodes that are out of service, and says what to do, for `skvaller status` and the live page.

They are not among the agent's own problems, because an agent cannot tell a stopped agent from a removed node. Where an
autoscaler runs, some node has always left.
"""

from typing import TYPE_CHECKING, Any, Final

from mirror.admin.coverage.totals import name_list, some_names

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

_IF_REMOVED: Final = "A node that was removed needs no action, and is forgotten after two days."
_TEXTS: Final = {
    "switched off": ("Mirroring is switched off on {nodes}.", "Run `skvaller mirroring on` there."),
    "without runtime": (
        "containerd does not respond on {nodes}.",
        "Start it with `systemctl start containerd`, and run `skvaller doctor` there.",
    ),
    "suspect": ("The agent on {nodes} responds late or not at all.", "If that lasts, run `skvaller doctor` there."),
    "down": (
        "The agent on {nodes} is down or cannot be reached.",
        f"Start it, and run `skvaller doctor` there. {_IF_REMOVED}",
    ),
    "left": (
        "The agent on {nodes} was stopped.",
        f"Start it with `systemctl start skvaller`, or check the node's pod. {_IF_REMOVED}",
    ),
}


def node_problems(members: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Group the result of `mirror.admin.api.views.Views.members` by what is wrong, and leave out the healthy nodes."""
    names: dict[str, list[str]] = {state: [] for state in _TEXTS}
    for member in members:
        if member["state"] != "alive":
            names[member["state"]].append(member["name"])
        elif not (member["mirroring"] or member["me"]):
            names["switched off"].append(member["name"])
        elif member["runtime_down"] and not member["me"]:
            names["without runtime"].append(member["name"])
    return [
        {"state": state, **name_list(names[state]), "what": what.format(nodes=some_names(names[state])), "remedy": fix}
        for state, (what, fix) in _TEXTS.items()
        if names[state]
    ]
