"""The state of one request while it looks for a source: how long it has waited, and which peers have failed it.

A request first looks in its own zone. Its *starving time* is how long it has received nothing although other nodes had
bytes. Once that time is long enough, the request may look in other zones too.

The agent no longer uses this module. It remains for programs that were written against an earlier release.
"""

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

    from mirror.core.content.gaps import PieceMap
    from mirror.core.errors import UnavailableError
    from mirror.p2p.coordination.claims import Lease

HOLD_S: Final = 15.0
"""The time after which a request goes to the registry, whatever the coordinator says.

This leaves 10 s for the registry before `mirror.pull.oci_api.endpoints.ANSWER_S_MAX`, when the client is sent
elsewhere.
"""
PROMISED_S: Final = 9.0
"""The starving time after which a request looks outside its zone, if the zone has `promised` to serve it soon.

It replaces `STARVED_S` when a holder or leader in the zone has no free upload slot or no bytes yet. The request will
get a slot (`mirror.p2p.peers.upload_slots`) or a new leader, so fetching from another zone would duplicate bytes.
"""
OUT_OF_ORDER_S: Final = 6.0
"""The longest time that a client waits for a registry that returns errors. Most such failures are brief.

This limit does not apply to a registry that rate-limits, because that registry says when to retry.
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
    """One request's search for a source.

    - `object` identifies the object to the coordinator (`mirror.p2p.coordination.messages.Claim`).
    - `offset` is the position in the object from which bytes are needed.
    - `begun_at` is the event loop's time when the request began.
    - `known` is whether the client has credentials, or the registry has accepted it.
    - `lost` maps each member that broke off or did not respond to the time when that was last seen.
    - `slow` names the peers that were dropped for being slow. Such a peer is not used as a source for some seconds. It
      is still alive, and may be a good enough leader for other nodes.
    - `followed` names the members that the request was told to follow.
    - `out_of_reach` names the lost or followed members that were unreachable at the last `look_again`.
    - `absent` names the members that neither have nor fetch the needed bytes.
    - `leases` has the leases that this node holds for the object, by their scope.
    """

    object: str
    offset: int
    begun_at: float
    known: bool
    lost: dict[str, float]
    slow: frozenset[str] = frozenset()
    gaps: PieceMap | None = None  # records which pieces of the object have arrived
    in_one_piece: bool = False  # any node that has part of the object has all of it
    followed: set[str] = field(default_factory=set)
    out_of_reach: set[str] = field(default_factory=set)
    absent: set[str] = field(default_factory=set)
    barren: str = ""  # the leader last assigned to the request, if that leader responds but has no bytes
    leases: dict[Scope, Lease] = field(default_factory=dict)
    led_at: float = 0.0  # how long the request had waited when this node last became the zone's leader
    alone: bool = False  # the request was allowed to look outside its zone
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
        """Keep members in `lost` for as long as they are unreachable, and remove those that are reachable again.

        `closed_s` returns a non-zero time for a member that is unreachable.

        Entries in `lost` normally expire after `LOST_S`. But the coordinator may still consider an unreachable member
        the leader. This node would be told to follow it again, and would then fall back to the registry without a
        lease.
        """
        unreachable = {name for name in (*self.lost, *self.followed) if closed_s(name)}
        for name in self.out_of_reach - unreachable:
            self.lost.pop(name, None)
        self.out_of_reach = unreachable
        self.lose(unreachable)

    def waited_s(self) -> float:
        """Return the time since the request began."""
        return asyncio.get_running_loop().time() - self.begun_at

    def left_s(self) -> float:
        """Return the time that is left to find a source."""
        return max(0.0, HOLD_S - self.waited_s())

    def starving_s(self) -> float:
        """Return the request's starving time."""
        return self.waited_s() - self.idle_s

    def starved(self) -> bool:
        """Return whether the request has waited long enough to look outside its zone."""
        return self.starving_s() > (PROMISED_S if self.promised else STARVED_S)

    def lead_zone(self, lease: Lease) -> None:
        """Become the zone's leader. All the time waited so far now counts as starving time.

        Uploaders use the starving time to decide which request gets an upload slot.
        """
        self.leases[Scope.ZONE] = lease
        self.led_at = self.waited_s()
        self.idle_s = 0.0

    def leave_zone(self) -> None:
        """Give up the zone's lease to another leader, and restart the starving time from zero."""
        self.leases.pop(Scope.ZONE).end(End.LOST)
        self.idle_s = self.waited_s()

    def end(self, end: End, *, retry_s: float = 0.0, registry: bool = False) -> None:
        """Release all leases. See `mirror.p2p.coordination.messages.Release` for the arguments."""
        for lease in self.leases.values():
            lease.end(end, retry_s=retry_s, registry=registry)
        self.leases.clear()
