"""When this node is to fetch an image so that enough nodes have it.

Each node decides alone, by what all know. Of those that can take a copy the ones come first whose zone has the fewest,
and among them those that the rendezvous hash puts first (`mirror.p2p.cluster.rendezvous`). As many as are lacking fetch
it. When that does not help for `TURN_S`, so many more do: the first ones may have a full disk.

Nothing is ever deleted. Two halves of a cluster that do not hear each other both make copies; that does no harm.

Pure: time is an argument, and the cluster is asked for what this node has in memory.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.images_in_use import MEMBERS_MAX, PLATFORM
from mirror.p2p.cluster.index import JOBS
from mirror.p2p.cluster.keys import UseWord, content_key
from mirror.p2p.cluster.rendezvous import Place, by_weight

if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Iterable, Mapping

    from gossip import Member, Node
    from mirror.core.oci import Digest
    from mirror.p2p.cluster.images_in_use import ClusterUses

MANY: Final = 64
"""An image of which so many nodes have each part has enough copies."""
PATIENCE_S: Final = 120.0
"""How long an image has too few copies before anybody does something: a node that restarts comes back."""
TURN_S: Final = 900.0
"""How long those whose turn it is may take before others join in. Less makes more copies than are wanted."""
TURNS_MAX: Final = 8
"""Then nobody joins in any more: what so many cannot have is private, or gone."""
AGAIN_S: Final = 12 * 3600.0
"""What the kubelet deleted here is not fetched again for so long: others do."""


class Copies:
    """The copies that this node is to make."""

    def __init__(self, node: Node, uses: ClusterUses) -> None:
        self._node = node
        self._uses = uses
        self._shortages = Shortages()
        self._here: set[Digest] = set()
        self._not_before: dict[Digest, float] = {}
        self.needed: set[Digest] = set()
        """The images on this node of which the others have too few copies, as of the last look."""

    def look(
        self, images: Mapping[Digest, Collection[Digest]], copies: int, now: float
    ) -> Generator[Digest | None, None, None]:
        """Gives those to fetch now, of the images in use; with each comes all that a whole copy of it has.

        For each of the others None comes, so that the caller can do something else in between: one that many nodes have
        may take a millisecond.
        """
        self._note_deleted(images, now)
        self._shortages.keep({content_key(image) for image in images})
        members = (self._node.me, *self._uses.who(UseWord.COPIES))
        takers = [Place(each.name, each.zone) for each in members if self._is_alike(each)]
        self.needed = set()
        for image, objects in images.items():
            if image in self._here and self._is_short(self._holders(objects, max(MANY, 2 * copies)), copies):
                self.needed.add(image)
            here = not objects or image in self._here or now < self._not_before.get(image, now)
            yield image if not here and self._is_turn(image, objects, copies, takers, now) else None

    def _is_turn(
        self, image: Digest, objects: Collection[Digest], copies: int, takers: Collection[Place], now: float
    ) -> bool:
        holders = self._holders(objects, max(MANY, 2 * copies))
        others = [each for each in takers if each.name not in holders] if self._is_short(holders, copies) else []
        spread = Spread(content_key(image), copies, list(holders.values()), others)
        return self._shortages.is_turn(self._node.me.name, spread, now)

    def keeps_layers(self, pulled: Mapping[Digest, Collection[Digest]]) -> bool:
        """Whether the runtime keeps the layers of most that it pulled. Otherwise this node can take no copy."""
        whole = [self._has(objects) for objects in pulled.values()]
        return 2 * sum(whole) >= len(whole)

    def leave(self, image: Digest, now: float) -> None:
        """It was fetched, and is gone or not whole: do not fetch it again soon."""
        self._not_before[image] = now + AGAIN_S

    def _note_deleted(self, images: Mapping[Digest, Collection[Digest]], now: float) -> None:
        here = {image for image, objects in images.items() if objects and self._has([image, *objects])}
        self._not_before = {image: at for image, at in self._not_before.items() if at > now}
        for image in self._here - here:
            if image in images:
                self.leave(image, now)
        self._here = here

    def _has(self, objects: Iterable[Digest]) -> bool:
        return all(self._node.holds(content_key(each)) for each in objects)

    def _is_short(self, holders: Mapping[str, Place], copies: int) -> bool:
        return len(holders) < copies or (copies > 1 and len({each.zone for each in holders.values()}) == 1)

    def _holders(self, objects: Collection[Digest], many: int) -> dict[str, Place]:
        """The members that have all of these. If so many have each of them, the holders of one stand for all."""
        some = {each: self._node.holders(content_key(each), many) for each in objects}
        rarest = min(objects, key=lambda each: len(some[each]))
        found = {each.name: Place(each.name, each.zone) for each in self._all_holders(rarest)}
        if len(some[rarest]) < many:
            for each in some.keys() - {rarest}:
                found = {name: found[name] for name in found.keys() & {one.name for one in self._all_holders(each)}}
        return found

    def _all_holders(self, digest: Digest) -> list[Member]:
        holders = self._node.holders(content_key(digest), MEMBERS_MAX)
        return [each for each in holders if JOBS not in each.attributes]  # a job agent's store goes with its pod

    def _is_alike(self, member: Member) -> bool:
        return member.attributes.get(PLATFORM) == self._node.me.attributes.get(PLATFORM)


@dataclass(frozen=True, slots=True)
class Spread:
    """Where an image is: so many copies are `wanted`, the `holders` have a whole one, the `others` can take one."""

    image: bytes
    wanted: int
    holders: Collection[Place]
    others: Collection[Place]

    def lacking(self) -> int:
        """How many copies are lacking; one, if all are in one zone and another zone could have one."""
        if len(self.holders) < self.wanted:
            return self.wanted - len(self.holders)
        zones = {each.zone for each in self.holders}
        return int(self.wanted > 1 and len(zones) == 1 and any(each.zone not in zones for each in self.others))

    def in_turn(self) -> list[str]:
        """The others, in the order in which they should take a copy."""
        zones = {each.name: each.zone for each in self.others}
        copies = Counter(each.zone for each in self.holders)
        ranks: dict[str, int] = {}
        for name in by_weight(zones, self.image):
            ranks[name] = copies[zones[name]]
            copies[zones[name]] += 1
        return sorted(ranks, key=ranks.__getitem__)


class Shortages:
    """Remembers since when which image has too few copies."""

    def __init__(self) -> None:
        self._known: dict[bytes, _Shortage] = {}

    def is_turn(self, me: str, spread: Spread, now: float) -> bool:
        """Whether node `me`, one of the others, is to fetch the image now."""
        lacking, copies = spread.lacking(), len(spread.holders)
        if not lacking:
            self._known.pop(spread.image, None)
            return False
        shortage = self._known.setdefault(spread.image, _Shortage(now + PATIENCE_S, copies, now))
        if shortage.copies != copies:
            shortage.copies, shortage.changed = copies, now
        if now < shortage.acts_at:
            return False
        turns = min(1 + int((now - max(shortage.acts_at, shortage.changed)) // TURN_S), TURNS_MAX)
        return me in spread.in_turn()[: lacking * turns]

    def keep(self, images: Collection[bytes]) -> None:
        """Forget all others: nobody uses them any more."""
        self._known = {image: known for image, known in self._known.items() if image in images}


@dataclass(slots=True)
class _Shortage:
    acts_at: float
    copies: int
    changed: float
    """When the number of copies was another one."""
