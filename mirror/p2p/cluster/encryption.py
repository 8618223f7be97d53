"""Reports members that serve their objects without TLS, if this node has TLS turned on (`peer_certificate`).

This node still downloads from such members, because during a rolling update that turns TLS on, only some members have
it.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from mirror.core.ticks import to_tick
from mirror.p2p.cluster.index import PEER_TLS

if TYPE_CHECKING:
    from gossip import Node

BATCH_S: Final = 2.0
"""The period for which membership events are collected before one check. Each check has to list all members."""

log = logging.getLogger("mirror.cluster.encryption")


def unencrypted_members(node: Node) -> list[str]:
    """Return the names of the members without TLS. The list is empty if this node does not use TLS either."""
    if PEER_TLS not in node.me.attributes:
        return []
    return sorted(member.name for member in node.members() if PEER_TLS not in member.attributes)


async def log_unencrypted_members(node: Node) -> None:
    """Log when the first member without TLS appears, and when the last one is gone. Runs until the node is closed."""
    if PEER_TLS not in node.me.attributes:
        return
    before: list[str] = []
    events = node.events()
    async for _ in events:
        await asyncio.sleep(to_tick(BATCH_S))
        events.pending()  # discard them: the one check below covers them all
        names = unencrypted_members(node)
        if names and not before:
            log.warning(
                "downloads from %s%s do not use TLS: set peer_certificate, peer_key and peer_authority on every node",
                names[0],
                f" and {len(names) - 1} more" if names[1:] else "",
            )
        elif before and not names:
            log.info("all members use TLS now")
        before = names
