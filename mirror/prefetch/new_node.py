"""What a new node fetches before it takes pods: the images that most other nodes like it use.

Nodes like it are those of its zone that run images for the same platform; when it is the first of its zone, those of
other zones. Members that say nothing of what they use, as agents of earlier releases, do not count. Nor do those that
joined lately themselves: an autoscaler adds many at a time, and they have no pods yet.

Pure: time is an argument, and so is what the cluster knows.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.images_in_use import PLATFORM

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from gossip import Member
    from mirror.core.oci import Digest
    from mirror.p2p.cluster.keys import Use

ALONE_S: Final = 15.0
"""A node that has met nobody for so long is taken for the first one, which has nothing to fetch."""
TELLING_S: Final = 20.0
"""How long the others may take to tell what they use; they do so within ten seconds once somebody wants to know."""
NEW_S: Final = 300.0
"""So long after a node is ready it gets its pods."""


class Hearing:
    """Whether a node that started at `started` has heard what it needs to decide."""

    def __init__(self, started: float) -> None:
        self._started = started
        self._met: float | None = None

    def is_over(self, now: float, members: Collection[Member], told: Collection[Member], *, behind: bool) -> bool:
        """`told` are the members that have told what they use; `behind` means that some of it has not come yet."""
        if not members:
            return now - self._started >= ALONE_S
        if self._met is None:
            self._met = now
        names = {each.name for each in told}
        awaited = [each for each in members if PLATFORM in each.attributes and each.name not in names]
        return now - self._met >= TELLING_S or not (behind or awaited)


def alike(me: Member, told: Iterable[Member], new: Iterable[Member]) -> list[Member]:
    """The members that show what a node such as this one will need."""
    found = [each for each in told if each.attributes.get(PLATFORM) == me.attributes.get(PLATFORM)]
    recent = {each.name for each in new}
    found = [each for each in found if each.name not in recent] or found
    return [each for each in found if each.zone == me.zone] or found


def most_used(used: Mapping[Use, Iterable[Member]], among: Collection[Member], percent: int) -> list[str]:
    """The images that at least so many percent of these members use, the most used first.

    A tag counts as one image, whatever it meant when each of them pulled it: a new node gets what it means now.
    """
    names = {each.name for each in among}
    users: defaultdict[str, set[str]] = defaultdict(set)
    for use, members in used.items():
        users[use.image] |= names.intersection(each.name for each in members)
    enough = [image for image, who in users.items() if who and 100 * len(who) >= percent * len(names)]
    return sorted(enough, key=lambda image: (-len(users[image]), image))


def usual_digests(used: Mapping[Use, Iterable[Member]], among: Collection[Member]) -> dict[str, Digest]:
    """For each name, the image that most of these members run under it."""
    names = {each.name for each in among}
    counts = {use: sum(each.name in names for each in members) for use, members in used.items()}
    return {use.image: use.digest for use in sorted(counts, key=lambda use: (counts[use], use))}
