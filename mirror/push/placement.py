"""Which nodes hold a pushed image, and when a push is confirmed. Nothing here does I/O.

Every node computes the same answer from the gossiped reports, and does only its own part. Holders are chosen one at a
time: a node in a zone without a copy comes first, then a node that already has the image, then the highest rendezvous
hash of node and repository. So copies move only to reach a new zone, and the images of a repository, which share
layers, are on the same nodes.

A node drops a spare copy only when three others have the image. Two nodes can have different views, but the holder with
the highest hash is chosen in every view, so they never drop all copies between them.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from mirror.push.catalog import Catalog, Name, Record

COPIES: Final = 3
CONFIRMED_COPIES: Final = 2


@dataclass(slots=True)
class Duties:
    """What one node has to do: copy the blobs of `offers`, take a copy of `missing`, and delete `dropped`."""

    offers: list[Record] = field(default_factory=list)
    missing: list[Record] = field(default_factory=list)
    dropped: list[Record] = field(default_factory=list)


class Placement:
    """The rules, applied to a catalog. `zones` has the zone of each member that is up, including this one."""

    def __init__(self, catalog: Catalog, zones: Mapping[str, str]) -> None:
        self.catalog = catalog
        self._up = zones
        self._nodes = {name: zone for name, zone in zones.items() if name in catalog.accepting}
        self._zones = set(self._nodes.values())

    @property
    def copies_wanted(self) -> int:
        """How many copies an image should have in this cluster."""
        return max(1, min(COPIES, len(self._nodes)))

    def holders(self, record: Record) -> list[str]:
        """The members that are up and have the record, including those that are shutting down."""
        return [name for name in self.catalog.copies(record).holders if name in self._up]

    def chosen(self, record: Record) -> list[str]:
        """The members that should have the record."""
        holders = [name for name in self.holders(record) if name in self._nodes]
        declined = self.catalog.copies(record).declined
        chosen: list[str] = []

        def best(names: Iterable[str], zones: set[str]) -> str | None:
            free = (name for name in names if self._nodes[name] in zones and name not in chosen)
            usable = (name for name in free if name in holders or name not in declined)
            return max(usable, key=lambda name: _rank(name, record), default=None)

        while len(chosen) < COPIES:
            new = self._zones - {self._nodes[name] for name in chosen}
            name = (best(holders, new) or best(self._nodes, new)) if new else None
            name = name or best(holders, self._zones) or best(self._nodes, self._zones)
            if name is None:
                break
            chosen.append(name)
        return chosen

    def is_settled(self, record: Record) -> bool:
        """Whether all chosen members have the record."""
        return set(self.chosen(record)) <= set(self.holders(record))

    def is_confirmed(self, record: Record) -> bool:
        """Whether two nodes have it, in two zones if a second zone can take it. One node is enough if it is alone."""
        holders = [name for name in self.holders(record) if name in self._nodes]
        if len(holders) < min(CONFIRMED_COPIES, self.copies_wanted):
            return False
        possible = {self._nodes[name] for name in self.chosen(record)}
        return len({self._nodes[name] for name in holders}) >= min(CONFIRMED_COPIES, len(possible))

    def is_stale_anywhere(self, name: Name) -> bool:
        """Whether a member that is up still has a record of the name that has lost."""
        return any(self.holders(record) for record in self.catalog.losers(name))

    def duties(self, me: str, held: Iterable[Record], now: float) -> Duties:
        """What the member `me` has to do, which has the records `held` on its disk."""
        duties, held = Duties(), dict.fromkeys(held)
        current = dict.fromkeys([*self.catalog.images(now), *self.catalog.tombstones(now)])
        for offer, member in self.catalog.offers.items():
            if member != me and member in self._up and me in self.chosen(offer):
                duties.offers.append(offer)
        duties.missing = [record for record in current if record not in held and me in self.chosen(record)]
        duties.dropped = [
            each for each in held if (self._is_spare(me, each) if each in current else self._is_over(each, now))
        ]
        return duties

    def _is_over(self, record: Record, now: float) -> bool:
        """A replaced record stays until its successor has two holders, in case the first one loses its disk."""
        winner = self.catalog.winners.get(record.name, record)
        if winner.order <= record.order:
            return winner == record and not record.is_live(now)  # a tombstone that is forgotten
        return len(self.catalog.copies(winner).holders) >= min(CONFIRMED_COPIES, self.copies_wanted)

    def _is_spare(self, me: str, record: Record) -> bool:
        chosen = self.chosen(record)
        return me in self._nodes and me not in chosen and len(chosen) == COPIES and self.is_settled(record)


def _rank(member: str, record: Record) -> bytes:
    return hashlib.blake2b(f"{member} {record.name.repository}".encode(), digest_size=8).digest()
