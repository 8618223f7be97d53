"""Selects nodes for `skvaller prefetch --nodes`, and the lasting nodes, which get spare copies first."""

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.images_in_use import MEMBERS_MAX
from mirror.p2p.cluster.keys import USE_GROUP

if TYPE_CHECKING:
    from collections.abc import Iterable

    from gossip import Member, Node
    from mirror.config.settings.settings import Settings

LASTING_KEY: Final = USE_GROUP + b"\0lasting"
"""The key of a member whose Node matches its own `prefetch_copies_selector`. No agent reads another one's Node."""


def is_selected(member: Member, selectors: Iterable[str]) -> bool:
    """Whether any selector matches a member. A selector is a name, a pattern such as `system-*`, or `zone=ZONE`."""
    return any(each in {member.name, f"zone={member.zone}"} or fnmatchcase(member.name, each) for each in selectors)


def lasting_members(node: Node, settings: Settings) -> list[Member]:
    """Return the members that `prefetch_copies_nodes` names or that match the label selector, including this node."""
    labelled = {each.name for each in node.holders(LASTING_KEY, MEMBERS_MAX)}
    if node.holds(LASTING_KEY):
        labelled.add(node.me.name)
    members = (node.me, *node.members())
    return [each for each in members if each.name in labelled or is_selected(each, settings.prefetch_copies_nodes)]
