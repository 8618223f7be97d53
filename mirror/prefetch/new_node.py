"""Chooses the images that a new node fetches before it accepts pods: those that are widely used on similar nodes.

A member is *similar* if it advertises its images and has the same platform.
Two more filters follow, and each is skipped if it would leave no member:

1. Members that joined recently are ignored, because an autoscaler adds many nodes at once, and they have no pods yet.
2. Members in other zones are ignored.

A node chooses again at each start of its agent. It pulls a public tag at its current digest. If the image is private or
the registry is down, it stages the digest that most nodes run.

This module does no I/O: the time and the state of the cluster are arguments.
"""

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.images_in_use import PLATFORM

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from gossip import Member
    from mirror.core.oci import Digest
    from mirror.p2p.cluster.keys import Use

ALONE_S: Final = 15.0
"""How long a node waits for a first member. If it finds none, it assumes that it is the cluster's first node and
fetches nothing.
"""
ADVERTISING_S_MAX: Final = 20.0
"""The maximum time to wait for members to advertise their images. Members start to advertise within ten seconds after a
node has announced that it needs their images.
"""
NEW_S: Final = 300.0
"""How long a node is considered new after it became ready. It is expected to get its pods during that time."""


class StartupWait:
    """Decides when a node that started at `started` has received enough from the cluster to choose its images."""

    def __init__(self, started: float) -> None:
        self._started = started
        self._first_member_at: float | None = None

    def is_over(self, now: float, members: Collection[Member], told: Collection[Member], *, behind: bool) -> bool:
        """Whether the wait is over.

        `told` lists the members that advertise their images. `behind` is true while some members' keys have not arrived
        yet.
        """
        if not members:
            return now - self._started >= ALONE_S
        if self._first_member_at is None:
            self._first_member_at = now
        names = {each.name for each in told}
        # A member without the attribute `PLATFORM` never advertises its images, so it is not awaited.
        awaited = [each for each in members if PLATFORM in each.attributes and each.name not in names]
        return now - self._first_member_at >= ADVERTISING_S_MAX or not (behind or awaited)


def similar_members(me: Member, told: Iterable[Member], new: Iterable[Member]) -> list[Member]:
    """Return the members whose images best predict what `me` will need.

    `told` lists the members that advertise their images, and `new` those that joined recently.
    """
    candidates = [each for each in told if each.attributes.get(PLATFORM) == me.attributes.get(PLATFORM)]
    recent = {each.name for each in new}
    candidates = [each for each in candidates if each.name not in recent] or candidates
    return [each for each in candidates if each.zone == me.zone] or candidates


def most_used(used: Mapping[Use, Iterable[Member]], among: Collection[Member], percent: int) -> list[str]:
    """Return the images that at least `percent` of the members in `among` use, the most used first.

    `used` maps each pair of an image name and a digest to the members that run it.

    A tag counts as one image even if the members run different digests of it, because a new node pulls the tag's
    current digest anyway.
    """
    names = {each.name for each in among}
    users: defaultdict[str, set[str]] = defaultdict(set)
    for use, members in used.items():
        users[use.image] |= names.intersection(each.name for each in members)
    enough = [image for image, nodes in users.items() if nodes and 100 * len(nodes) >= percent * len(names)]
    return sorted(enough, key=lambda image: (-len(users[image]), image))


def usual_digests(used: Mapping[Use, Iterable[Member]], among: Collection[Member]) -> dict[str, Digest]:
    """Return, for each image name, the digest that most of the members in `among` run."""
    names = {each.name for each in among}
    counts = {use: sum(each.name in names for each in members) for use, members in used.items()}
    # The most used digest of an image sorts last, and so overwrites the others.
    return {use.image: use.digest for use in sorted(counts, key=lambda use: (counts[use], use))}
