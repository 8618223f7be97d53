"""Members tell each other through gossip what they protect: see `mirror.p2p.cluster.protection`."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from mirror.p2p.cluster.keys import PROTECTION_GROUP
from mirror.p2p.cluster.protection import LISTS_MAX, Protection

if TYPE_CHECKING:
    from gossip import Node

log = logging.getLogger("mirror.cluster.protection_exchange")


class ProtectionExchange:
    """Tells the others what this node protects, and hears what they protect."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._own = Protection()
        self._told: list[bytes] = []
        self._heard: list[bytes] = []
        self._others = Protection()
        self._seen = -1
        """`Node.group_changes` when it was looked at last."""

    def exchange(self, own: Protection) -> Protection:
        """Let all nodes keep to what this one protects, and return what others protect.

        The rules of a member that is gone count for the ten minutes for which gossip remembers what it had.
        """
        if own == self._own and self._seen == self._node.group_changes:
            return self._others
        if own != self._own:
            keys = [PROTECTION_GROUP + part.encode() for part in own.parts()]
            for key in self._told:
                if key not in keys:
                    self._node.remove(key)
            for key in keys:
                if key not in self._told:
                    self._node.add(key)
            self._own, self._told = own, keys
        heard = [key for key in self._node.keys_in_group(PROTECTION_GROUP) if key not in self._told][:LISTS_MAX]
        if heard != self._heard:
            for key in heard:
                if key not in self._heard:
                    self._tell_difference(key)
            self._heard = heard
            self._others = Protection(frozenset().union(*(_read(key).lists for key in heard)))
        self._seen = self._node.group_changes
        return self._others

    def _tell_difference(self, key: bytes) -> None:
        names = [name for rules in _read(key).lists for name, protects in rules if protects]
        if missing := [name for name in names if not self._own.covers(name)]:
            log.warning(
                "%s: protected here because the rules of %s say so; give this node the same rules",
                ", ".join(missing),
                ", ".join(member.name for member in self._node.holders(key, 3)) or "a member that is gone",
            )


def _read(key: bytes) -> Protection:
    return Protection.parse(key.removeprefix(PROTECTION_GROUP).decode(errors="replace"))
