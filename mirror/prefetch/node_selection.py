"""Selects nodes for `skvaller prefetch --nodes` and for the setting `prefetch_copies_nodes`."""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from gossip import Member


def is_selected(member: Member, selectors: Iterable[str]) -> bool:
    """Whether any selector matches a member. A selector is a name, a pattern such as `system-*`, or `zone=ZONE`."""
    return any(each in {member.name, f"zone={member.zone}"} or fnmatchcase(member.name, each) for each in selectors)
