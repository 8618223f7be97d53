"""Logs the members that go down, their return, and loopback addresses that other members cannot reach.

Members that join or leave cleanly are not logged: an upgrade of N nodes would write N lines on each of them.
"""

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from cachetools import FIFOCache

from gossip import Failed, Joined, Left, MemberEvent, Status
from gossip.network.join_diagnosis import is_loopback, loopback_problem
from mirror.core.observability.text import first_names
from mirror.core.ticks import to_tick

if TYPE_CHECKING:
    from collections.abc import Collection

    from gossip import Member, Node

log = logging.getLogger("mirror.members")

BATCH_S: Final = 2.0
"""How long events are collected before they are logged together, so that a network partition takes only a few lines."""
NAMED_MAX: Final = 50
"""The maximum number of members that one line names, and of different warnings about loopback addresses."""
DOWN_MAX: Final = 10_000
"""The maximum number of failed members that are remembered so that their return can be logged."""


async def log_members(node: Node) -> None:
    """Run until cancelled, or until the node is closed."""
    down: FIFOCache[str, None] = FIFOCache(DOWN_MAX)
    warned: set[str] = set()
    events = node.events()
    async for first in events:
        await asyncio.sleep(to_tick(BATCH_S))
        batch = [event for event in (first, *events.pending()) if isinstance(event, MemberEvent)]
        _log_failures(batch, down)
        joined = (event.member for event in batch if isinstance(event, Joined))
        for warning in (_loopback_warning(node.me, member) for member in joined):
            if warning and len(warned) < NAMED_MAX and warning not in warned:
                warned.add(warning)
                log.warning("%s", warning)


def _log_failures(events: Collection[MemberEvent], down: FIFOCache[str, None]) -> None:
    """Log the net effect of the events, and update `down`, the members that were logged as down."""
    lost = []
    back = []
    for name, event in {event.member.name: event for event in events}.items():
        # Do not wait for the event `Failed`: if many members fail at once, it comes a minute after the status.
        if event.member.status is Status.DOWN:
            if name not in down:
                down[name] = None
                lost.append(name)
        elif name in down:
            del down[name]
            if not isinstance(event, Failed | Left):
                back.append(name)
    if lost:
        log.warning("%s down: no response to probes", _members_are(lost))
    if back:
        log.info("%s up again", _members_are(back))


def _loopback_warning(me: Member, member: Member) -> str:
    if loopback_problem(me.address, member.address, member.router_port):
        return (
            f"this agent advertises the loopback address {me.address}, so members on other machines cannot reach it: "
            "set `address` to auto, or to this machine's address on their network"
        )
    if is_loopback(member.address) and not is_loopback(me.address):
        return (
            f"member {member.name} advertises the loopback address {member.address}, so members on other machines "
            "cannot reach it: set its `address`"
        )
    return ""


def _members_are(names: Collection[str]) -> str:
    listed = first_names(sorted(names), NAMED_MAX)
    return f"member {listed} is" if len(names) == 1 else f"members {listed} are"
