"""`skvaller invalidate` withdraws a tag or an image on all nodes. `skvaller mirroring` operates the kill switch."""

from typing import TYPE_CHECKING

from mirror.admin.api.client import AgentError, add_agent_option, control_agent
from mirror.commands import Commands, complain
from mirror.commands.image_names import check_name
from mirror.commands.secret_option import add_secret_option, make_proof

if TYPE_CHECKING:
    import argparse


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare both commands."""
    invalidate = commands.add_parser(
        "invalidate",
        help="make all nodes resolve a tag at the registry again, or block an image",
        description="Make all nodes ask the registry at the next pull of a tag. Use it after a push if agents cache "
        "tags, or to stop serving a deleted tag that a rule keeps. A name with a digest blocks that image: for 24 "
        "hours, nodes serve it only if its registry still has it. Exit code: 0 done, 1 failed.",
    )
    invalidate.add_argument("image", metavar="IMAGE", help="such as nginx:latest or quay.io/team/app:1.27@sha256:...")
    add_secret_option(invalidate)
    add_agent_option(invalidate)
    invalidate.set_defaults(run=_invalidate)

    mirroring = commands.add_parser(
        "mirroring",
        help="the kill switch: stop mirroring on this machine, or everywhere",
        description="With `off`, the agent answers every pull with 404, and the runtime uses the registry. That lasts "
        "until `on` or, without --everywhere, until the agent restarts. Exit code: 0 done, 1 failed.",
    )
    mirroring.add_argument("state", nargs="?", choices=("on", "off"), help="if left out, print the current state")
    mirroring.add_argument(
        "--everywhere", action="store_true", help="apply to all agents, including those that join later"
    )
    add_secret_option(mirroring)
    add_agent_option(mirroring)
    mirroring.set_defaults(run=_mirroring)


def _invalidate(options: argparse.Namespace) -> int:
    try:
        answer = control_agent(
            options.agent, "invalidate", make_proof(options.agent, options.secret_file), image=options.image
        )
        check_name(options.agent, options.image)
    except AgentError as error:
        complain(error)
        return 1
    name, _, digest = answer["image"].partition("@")
    if ":" in name.rpartition("/")[2]:
        print(f"{name} will be resolved again at its next pull, on all nodes")
    if digest:
        print(f"{digest} is blocked: for 24 hours, nodes serve it only if its registry still has it")
        print(f"Within that time, remove it from the nodes that `skvaller find {digest[:19]}` lists.")
    return 0


def _mirroring(options: argparse.Namespace) -> int:
    query = {"on": options.state} if options.state else {}
    if query and options.everywhere:
        query["everywhere"] = "true"
    try:
        answer = control_agent(options.agent, "mirroring", make_proof(options.agent, options.secret_file), **query)
    except AgentError as error:
        complain(error)
        return 1
    # There are two switches, and true means on: `everywhere` is the cluster's, and `here` is this node's own.
    if not answer["everywhere"]:
        print("mirroring is switched off on all nodes; `skvaller mirroring on --everywhere` undoes that")
    if not answer["here"]:
        print("mirroring is switched off on this node; `skvaller mirroring on` undoes that")
    elif answer["everywhere"]:
        where = "all nodes, except those that were switched off one by one" if options.everywhere else "this node"
        print(f"mirroring is on for {where}")
    return 0
