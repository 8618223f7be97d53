"""Logs the members that go down, and their return.

Members that join or leave in order are not logged: an upgrade of N nodes would write N lines on each of them.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from gossip import Status
from mirror.core.ticks import to_tick

if TYPE_CHECKING:
    from gossip import Node

log = logging.getLogger("mirror.members")

POLL_S: Final = 2.0
NAMED_MAX: Final = 50


async def log_members(node: Node) -> None:
    """Runs until it is cancelled."""
    down: set[str] = set()
    downs = 0
    while True:
        if down or downs != node.counters.downs:  # the roster of a large cluster takes milliseconds
            downs = node.counters.downs
            statuses = {member.name: member.status for member, _, _ in node.roster()}
            before, down = down, {name for name, status in statuses.items() if status is Status.DOWN}
            if lost := down - before:
                log.warning("%s down: no response to probes", _members_are(lost))
            if back := {name for name in before - down if node.member(name)}:
                log.info("%s up again", _members_are(back))
        await asyncio.sleep(to_tick(POLL_S))


def _members_are(names: set[str]) -> str:
    listed = ", ".join(sorted(names)[:NAMED_MAX])
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return f"member {listed} is" if len(names) == 1 else f"members {listed}{more} are"
