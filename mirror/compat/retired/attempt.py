"""The state of one request while it looks for a source: how long it has waited, and which peers have failed it."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from mirror.p2p.coordination.leases import STARVED_S
from mirror.p2p.coordination.messages import End, Scope
from mirror.p2p.coordination.plan import TIMING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from mirror.core.content.gaps import Gaps
    from mirror.core.errors import UnavailableError
    from mirror.p2p.coordination.claims import Lease

HOLD_S: Final = 15.0
"""The time after which a request goes to the registry regardless of the coordinator. That leaves 10 s for the registry
before `mirror.pull.oci_api.endpoints.ANSWER_S_MAX`, when the client is sent elsewhere.
"""
PROMISED_S: Final = 9.0
"""Replaces `STARVED_S` when a node in the zone has the object or is its leader, but has no free slot or no bytes yet.

A waiting request will get a slot (`mirror.p2p.peers.upload_slots`) or a new leader. Fetching from another zone
meanwhile would duplicate bytes that this zone is about to have.
"""
OUT_OF_ORDER_S: Final = 6.0
"""The longest that a client waits for a registry that returns errors. Most such failures are brief.

A registry that rate-limits says when to retry, and clients wait up to `PATIENCE_S` for that.
"""
LOST_S: Final = 2.0
"""How long a request avoids a member that broke off a transfer but is still reachable."""
ZONES_BARREN_S: Final = TIMING.zones_barren_s
PAUSE_S: Final = TIMING.pause_s
PAUSE_GROWTH: Final = 0.1
PAUSE_S_MAX: Final = TIMING.pause_s_max

log = logging.getLogger("mirror.herd.source")


@dataclass(slots=True)
class Attempt:
    """One request's search for a source: when it began, which peers failed, and which leases it holds.

    A peer that was dropped as `slow` is not used as a source for some seconds. It is still alive, and may be a good
    enough leader for other nodes.
    """

    object: str
    offset: int
    begun_at: float
    known: bool
    lost: dict[str, float]
    slow: frozenset[str] = frozenset()
    gaps: Gaps | None = None  # tracks pieces that arrive meanwhile
    in_one_piece: bool = False  # a node that has part of the object has all of it
    followed: set[str] = field(default_factory=set)
    out_of_reach: set[str] = field(default_factory=set)
    absent: set[str] = field(default_factory=set)
    barren: str = ""  # the last leader assigned to it, if that leader responds but has no bytes
    leases: dict[Scope, Lease] = field(default_factory=dict)
    led_at: float = 0.0  # how long it had waited when it last became the zone's leader
    alone: bool = False  # it was allowed to look outside its zone
    failure: UnavailableError | None = None
    soon: bool = False  # a holder is worth asking again: it had no slot or no bytes yet, or was slow
    promised: bool = False  # a slot, the first bytes or a new leader are expected
    idle_s: float = 0.0  # time spent backing off or waiting for first bytes, when no node had any to send

    def have(self) -> int:
        """Return how many bytes of the object this node has."""
        return max(self.offset, self.gaps.come) if self.gaps else self.offset

    def lose(self, names: Iterable[str]) -> None:
        """Avoid these members for `LOST_S`, because they broke off or did not respond."""
        now = asyncio.get_running_loop().time()
        self.lost = {name: at for name, at in self.lost.items() if now - at < LOST_S}
        self.lost.update(dict.fromkeys(names, now))

    def look_again(self, closed_s: Callable[[str], float]) -> None:
        """Keep members in `lost` for exactly as long as they are unreachable.

        If a node forgot a lost leader before the coordinator did, it would be told to follow that leader again, and
        would then fall back to the registry without a lease.
        """
        closed = {name for name in (*self.lost, *self.followed) if closed_s(name)}
        for name in self.out_of_reach - closed:
            self.lost.pop(name, None)
        self.out_of_reach = closed
        self.lose(closed)

    def waited_s(self) -> float:
        """Return the time since the request began."""
        return asyncio.get_running_loop().time() - self.begun_at

    def left_s(self) -> float:
        """Return the time that is left to find a source."""
        return max(0.0, HOLD_S - self.waited_s())

    def starving_s(self) -> float:
        """Return how long the request has received nothing although other nodes had bytes."""
        return self.waited_s() - self.idle_s

    def starved(self) -> bool:
        """Return whether the request has waited long enough to look outside its zone."""
        return self.starving_s() > (PROMISED_S if self.promised else STARVED_S)

    def lead_zone(self, lease: Lease) -> None:
        """Become the zone's leader. All the time waited now counts as starving, which uploaders use to assign slots."""
        self.leases[Scope.ZONE] = lease
        self.led_at = self.waited_s()
        self.idle_s = 0.0

    def leave_zone(self) -> None:
        """Give up the zone's lease to another leader, and restart the starving time from zero."""
        self.leases.pop(Scope.ZONE).end(End.LOST)
        self.idle_s = self.waited_s()

    def end(self, end: End, *, retry_s: float = 0.0, registry: bool = False) -> None:
        """Release all leases. See `messages.Release` for the arguments."""
        for lease in self.leases.values():
            lease.end(end, retry_s=retry_s, registry=registry)
        self.leases.clear()
