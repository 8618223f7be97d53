"""Says how each member's peer port is encrypted, and which members keep transfers from being encrypted.

The member that serves an object decides the scheme:

| member | attributes | its port serves | it can download from |
|---|---|---|---|
| default | `PIN` | TLS with the pinned key, and plain HTTP while a member needs that | all but those with a CA |
| `encrypt = false` | `PIN` is `NO_PIN` | plain HTTP | all but those with a CA |
| `peer_certificate` | `PIN` is `NO_PIN`, `PEER_TLS` | mutual TLS | all |
| 0.15.0 | no `PIN`, perhaps `PEER_TLS` | one of the last two | as above, but in plain HTTP from those with a pin |

So a member that turns encryption off opens no other member's port for plain requests.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.core.observability.text import first_names
from mirror.core.ticks import to_tick

if TYPE_CHECKING:
    from gossip import Member, Node

PIN: Final = "pin"
"""The member attribute with the hash of its certificate (`mirror.p2p.peers.identity`)."""
NO_PIN: Final = "-"
"""The `PIN` of a member that has no such certificate, but checks those of others."""
PEER_TLS: Final = "peer_tls"
"""The member attribute that is set if the peer listener uses mutual TLS, with the operator's CA."""

BATCH_S: Final = 2.0
"""The period for which membership events are collected before one check. Each check has to list all members."""

log = logging.getLogger("mirror.cluster.encryption")


def pin_for(member: Member) -> str:
    """Return the pin that a member's certificate must have, or "" if it has announced none."""
    pin = member.attributes.get(PIN, NO_PIN)
    return "" if pin == NO_PIN else pin


def encrypts(member: Member) -> bool:
    """Whether a member's peer port serves TLS."""
    return bool(pin_for(member)) or PEER_TLS in member.attributes


def needs_plain(member: Member) -> bool:
    """Whether a member sends plain requests to a member that has a pin."""
    return PIN not in member.attributes


class PlainRequests:
    """Says whether a node that has a pin must still answer plain requests."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._needed_by = ""  # the member that was found last, so that a request rarely has to list all members

    def are_needed(self) -> bool:
        """Whether some member sends plain requests."""
        member = self._node.member(self._needed_by)
        if member is None or not needs_plain(member):
            self._needed_by = next((each.name for each in self._node.members() if needs_plain(each)), "")
        return bool(self._needed_by)


@dataclass(frozen=True, slots=True)
class EncryptionGaps:
    """The members because of which this node's transfers are not all encrypted. None count if it does not encrypt.

    - `unencrypted_members` serve only plain HTTP.
    - `plain_members` need plain requests, which this node therefore answers.
    - `uncertified_members` lack the `peer_certificate` that this node requires.
    """

    unencrypted_members: list[str]
    plain_members: list[str]
    uncertified_members: list[str]

    @classmethod
    def around(cls, node: Node) -> EncryptionGaps:
        """Find the gaps among the visible members."""
        me = node.me
        members = sorted(node.members(), key=lambda each: each.name) if encrypts(me) else []
        return cls(
            [each.name for each in members if not encrypts(each)],
            [each.name for each in members if pin_for(me) and needs_plain(each)],
            [each.name for each in members if PEER_TLS in me.attributes and PEER_TLS not in each.attributes],
        )


async def log_encryption_gaps(node: Node) -> None:
    """Log when the first member of each kind appears, and when the last one is gone. Runs until the node is closed."""
    if not encrypts(node.me):
        return
    before = EncryptionGaps([], [], [])
    events = node.events()
    async for _ in events:
        await asyncio.sleep(to_tick(BATCH_S))
        events.pending()  # discard them: the one check below covers them all
        gaps = EncryptionGaps.around(node)
        _log_changes(before, gaps)
        before = gaps


def _log_changes(before: EncryptionGaps, now: EncryptionGaps) -> None:
    if now.plain_members and not before.plain_members:  # usual during an update, so it is no warning
        log.info("the peer port also answers plain HTTP, for older agents: %s", first_names(now.plain_members, 1))
    elif before.plain_members and not now.plain_members:
        log.info("the peer port answers only TLS from now on")
    if now.uncertified_members and not before.uncertified_members:
        log.warning(
            "%s cannot download from this node: set peer_certificate, peer_key and peer_authority on every node",
            first_names(now.uncertified_members, 1),
        )
    elif before.uncertified_members and not now.uncertified_members:
        log.info("all members have a peer_certificate now")
    if (turned_off := _turned_off(now)) and not _turned_off(before):
        log.warning("downloads from %s are not encrypted: set encrypt = true there", first_names(turned_off, 1))


def _turned_off(gaps: EncryptionGaps) -> list[str]:
    return sorted(set(gaps.unencrypted_members).difference(gaps.plain_members, gaps.uncertified_members))
