"""Decides whether this node should fetch an image so that the cluster has enough copies of it.

A node has a *copy* if it holds all objects of the image. There is a *shortage* in three cases:

- The cluster has fewer copies than are wanted.
- Several copies are wanted and there are enough, but all are in one zone. One copy then counts as missing, if a node in
  another zone could store it.
- No copy is on a *lasting* node, and such a node could store one. The operator names these nodes, which an autoscaler
  does not delete.

No node acts before the shortage has lasted `PATIENCE_S`.

Each node decides on its own, from the shared index. The nodes that can store a copy are ranked: first the lasting
ones, then those whose zone has the fewest copies, then those that run the image and so lack only its layers, and then
by rendezvous hash (`mirror.p2p.cluster.rendezvous`). If N copies are missing, the first N nodes fetch the image. Those
nodes may fail, for example with full disks. So after each *round* (a *turn* in the code) of `TURN_S` without a new
copy, the next N nodes fetch it too, for up to `TURNS_MAX` rounds.

If no node has a copy, because containerd has discarded the layers, the nodes that run the image get the first round to
themselves. Only they can restore a private image, and the others then copy it from them.

This module deletes no copy. During a partition both sides make copies, which is harmless.

This module does no I/O: time is an argument, and the index is in memory.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.compat import released
from mirror.p2p.cluster.images_in_use import MEMBERS_MAX, PLATFORM
from mirror.p2p.cluster.index import JOBS
from mirror.p2p.cluster.keys import UseFlag, content_key
from mirror.p2p.cluster.rendezvous import LiveMember, by_weight

if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Iterable, Mapping

    from gossip import Member, Node
    from mirror.core.oci import Digest
    from mirror.p2p.cluster.images_in_use import ClusterUses
else:
    __getattr__ = released.names_of(__name__)

MANY_HOLDERS: Final = 64
"""The number of holders that counts as plenty, or twice the wanted number of copies if that is more.

If every object of an image has plenty of holders, their holder lists are not intersected to find the complete copies.
"""
PATIENCE_S: Final = 120.0
"""How long a shortage of copies must last before a node acts on it. A holder that only restarts is back by then."""
TURN_S: Final = 900.0
"""The length of a round: how long the chosen nodes have before further nodes fetch the image. A smaller value risks
surplus copies.
"""
TURNS_MAX: Final = 8
"""The maximum number of rounds. An image that the nodes of all these rounds failed to fetch is most likely private or
deleted, so no further nodes try.
"""
AGAIN_S: Final = 12 * 3600.0
"""How long this node does not fetch an image again after its kubelet deleted it. Other nodes make the copy instead."""


class Copies:
    """Chooses the images of which this node should make a copy."""

    def __init__(self, node: Node, uses: ClusterUses) -> None:
        self._node = node
        self._uses = uses
        self._shortages = Shortages()
        self._here: set[Digest] = set()
        self._not_before: dict[Digest, float] = {}
        self.needed: set[Digest] = set()
        """The images on this node that it should keep, as of the last `look`. An image is needed in three cases:

        - The other nodes have too few copies of it.
        - Several copies are wanted, and those of the other nodes are all in one zone.
        - This is a lasting node.

        In a cluster with a single zone, the second case keeps surplus copies for as long as the image is in use. That
        costs disk space, but the holders cannot all give up an image at the same moment.
        """

    def look(
        self,
        images: Mapping[Digest, Collection[Digest]],
        copies: int,
        now: float,
        *,
        lasting: Collection[str] = (),
        users: Mapping[Digest, Collection[str]] | None = None,
    ) -> Generator[Digest | None, None, None]:
        """Yield the images to fetch now.

        `images` maps each image in use to the objects of a complete copy, and `copies` is the wanted number of copies.
        `lasting` has the names of the lasting nodes, and `users` those of the nodes that run each image.

        The generator yields None for each image that need not be fetched, so that the caller can let other tasks run:
        checking an image that has many holders can take a millisecond.
        """
        self._record_deletions(images, now)
        self._shortages.keep({content_key(image) for image in images})
        members = (self._node.me, *self._uses.who(UseFlag.COPIES))
        candidates = [LiveMember(each.name, each.zone) for each in members if self._has_same_platform(each)]
        self.needed = set()
        me, many = self._node.me.name, max(MANY_HOLDERS, 2 * copies)
        for image, objects in images.items():
            is_turn = False
            if image in self._here:
                if me in lasting or self._is_short(self._holders(objects, many), copies):
                    self.needed.add(image)
            elif objects and now >= self._not_before.get(image, now):
                holders = self._holders(objects, many)
                may_lack = self._is_short(holders, copies) or (lasting and holders.keys().isdisjoint(lasting))
                others = [each for each in candidates if each.name not in holders] if may_lack else []
                running = users.get(image, ()) if users else ()
                spread = Spread(content_key(image), copies, list(holders.values()), others, lasting, running)
                is_turn = self._shortages.is_turn(me, spread, now)
            yield image if is_turn else None

    keeps_layers = released.Method("pins.keeps_layers")

    def leave(self, image: Digest, now: float) -> None:
        """Do not fetch an image again for `AGAIN_S`, because it was deleted or is incomplete after it was fetched."""
        self._not_before[image] = now + AGAIN_S

    def _record_deletions(self, images: Mapping[Digest, Collection[Digest]], now: float) -> None:
        """Note which images are complete on this node, and `leave` those that are in use but have disappeared."""
        here = {image for image, objects in images.items() if objects and self._has([image, *objects])}
        self._not_before = {image: at for image, at in self._not_before.items() if at > now}
        for image in self._here - here:
            if image in images:
                self.leave(image, now)
        self._here = here

    def _has(self, objects: Iterable[Digest]) -> bool:
        return all(self._node.holds(content_key(each)) for each in objects)

    def _is_short(self, holders: Mapping[str, LiveMember], copies: int) -> bool:
        """Whether there are too few copies, or several are wanted and all are in one zone."""
        return len(holders) < copies or (copies > 1 and len({each.zone for each in holders.values()}) == 1)

    def _holders(self, objects: Collection[Digest], many: int) -> dict[str, LiveMember]:
        """Return the other members that hold all `objects`, except for the agents of CI jobs.

        If every object has at least `many` holders, this returns the holders of one object as an approximation.
        """
        first_holders = {each: self._node.holders(content_key(each), many) for each in objects}
        # Start with the holders of the rarest object, and remove those that lack another object.
        rarest = min(objects, key=lambda each: len(first_holders[each]))
        complete = {each.name: LiveMember(each.name, each.zone) for each in self._all_holders(rarest)}
        if len(first_holders[rarest]) < many:
            for each in first_holders.keys() - {rarest}:
                complete = {
                    name: complete[name] for name in complete.keys() & {one.name for one in self._all_holders(each)}
                }
        return complete

    def _all_holders(self, digest: Digest) -> list[Member]:
        holders = self._node.holders(content_key(digest), MEMBERS_MAX)
        return [each for each in holders if JOBS not in each.attributes]  # a job agent's store goes with its pod

    def _has_same_platform(self, member: Member) -> bool:
        return member.attributes.get(PLATFORM) == self._node.me.attributes.get(PLATFORM)


@dataclass(frozen=True, slots=True)
class Spread:
    """Where the copies of one image are.

    - `image` is the image's key in the index.
    - `wanted` is the number of copies that the cluster should have.
    - `holders` are the members that have a complete copy.
    - `others` are the members that could make one.
    - `lasting` and `users` are the names of the lasting members, and of those that run the image.
    """

    image: bytes
    wanted: int
    holders: Collection[LiveMember]
    others: Collection[LiveMember]
    lasting: Collection[str] = ()
    users: Collection[str] = ()

    def lacking(self) -> int:
        """Return the number of missing copies. If there are enough, one is still missing if they are badly placed."""
        if len(self.holders) < self.wanted:
            return self.wanted - len(self.holders)
        return int(bool(self._better_placed()))

    def _better_placed(self) -> list[LiveMember]:
        """Return those `others` that would have the first copy on a lasting node, or the first in a second zone."""
        zones = {each.zone for each in self.holders}
        needs_zone = self.wanted > 1 and len(zones) == 1
        needs_lasting = all(each.name not in self.lasting for each in self.holders)
        return [
            each
            for each in self.others
            if (needs_zone and each.zone not in zones) or (needs_lasting and each.name in self.lasting)
        ]

    def in_turn(self) -> list[str]:
        """Return the names of `others`, in the order in which they should make a copy.

        If there are enough copies and they are badly placed, only the nodes that would improve on that are listed.
        """
        better = self._better_placed() if len(self.holders) >= self.wanted else []
        zones = {each.name: each.zone for each in better or self.others}
        copies = Counter(each.zone for each in self.holders)
        # A node's rank is the number of copies that its zone would have before the node's own. So the zones take turns.
        ranks: dict[str, int] = {}
        by_hash = by_weight(zones, self.image)
        for name in sorted(by_hash, key=lambda name: (name not in self.lasting, name not in self.users)):
            ranks[name] = copies[zones[name]]
            copies[zones[name]] += 1
        return sorted(ranks, key=lambda name: (name not in self.lasting, ranks[name]))


class Shortages:
    """Tracks how long each image has had too few copies."""

    def __init__(self) -> None:
        self._known: dict[bytes, _Shortage] = {}

    def is_turn(self, me: str, spread: Spread, now: float) -> bool:
        """Whether node `me`, which is one of `spread.others`, should fetch the image now."""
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
        order = spread.in_turn()
        if not copies and (running := [name for name in order if name in spread.users]):
            return me in running[: lacking * turns] + order[: lacking * (turns - 1)]
        return me in order[: lacking * turns]

    def keep(self, images: Collection[bytes]) -> None:
        """Forget every image except `images`, the ones that are still in use."""
        self._known = {image: known for image, known in self._known.items() if image in images}


@dataclass(slots=True)
class _Shortage:
    acts_at: float
    copies: int
    changed: float
    """When the number of copies last changed."""
