"""Every node logs who switched mirroring on or off for all of them.

The state of the switch is taken up by each member (`mirror.p2p.cluster.tags`), so its owner does not tell who asked.
That is an element of its own, which members of the first release pass over.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.keys import SWITCH_GROUP, SWITCHER_GROUP, SwitchElement

if TYPE_CHECKING:
    from gossip import Node

WHO_BYTES_MAX: Final = 500

log = logging.getLogger("mirror.cluster.switch_log")


class SwitchLog:
    """Tells who asked, and logs what it hears."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._told = b""
        self._seen: SwitchElement | None = None
        self._logged: SwitchElement | None = None

    def asked(self, who: str) -> None:
        """Let all nodes know who has just thrown the switch."""
        if self._told:
            self._node.remove(self._told)
        self._told = b""
        if latest := self._latest():
            self._told = _key(latest) + who.encode()[:WHO_BYTES_MAX]
            self._node.add(self._told)

    def look(self) -> None:
        """Log what changed since the last look, and that mirroring is off when this is the first one.

        Who asked may come a moment later than the change itself, and is waited for until the next look.
        """
        latest = self._latest()
        if latest is None or latest == self._logged:
            return
        who = self._who(latest)
        if not who and latest != self._seen:
            self._seen = latest
            return
        if self._logged is not None or not latest.mirroring:
            state = "on" if latest.mirroring else "off"
            log.warning(
                "mirroring is %s for all nodes: %s asked for it", state, who or "an agent of an earlier release"
            )
        self._logged = latest

    def _who(self, state: SwitchElement) -> str:
        told = (key for key in self._node.keys_in_group(SWITCHER_GROUP) if key.startswith(_key(state)))
        return next(told, b"").removeprefix(_key(state)).decode(errors="replace")

    def _latest(self) -> SwitchElement | None:
        states = (SwitchElement.parse(key) for key in self._node.keys_in_group(SWITCH_GROUP))
        return max((state for state in states if state), default=None)


def _key(state: SwitchElement) -> bytes:
    return SWITCHER_GROUP + state.key.removeprefix(SWITCH_GROUP)
