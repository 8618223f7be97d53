"""Tracks which pushed images are in use, and decides when nodes agree that an image has expired.

A pushed image's *record* has the dates of its push and of its expiry. The time between them is the image's *lifetime*.
An image is removed by a *tombstone*, a newer record without a digest. A pushed image may exist nowhere else, so one
wrong clock must not remove it:

- A node *votes* for an expiry when its own clock is past the date, and the image has not been used recently
  (`Expiry.may_be_used`). With two votes, the voters write the tombstone.
- A node is *alone* if no other node stores pushed images. Its single vote is enough if it has always been alone, or has
  been alone for `ALONE_S`. In both cases its clock must not have jumped within `STEADY_S`.
- The dates come from the clock of the node that received the push. It announces them in an *offer*, a record that is
  not committed yet. Another node declines the offer if its own clock disagrees (`clock_problem`).

The same vote removes an image whose tag has moved. For example, a tag moves from v1 to v2 while containers use v1. v1
then gets a record under its digest (`kept_record`), whose expiry date is so early that it has usually passed. So v1
stays only as long as it is used.

`mirror.p2p.cluster.images_in_use` reports which images are in use. They are matched by digest, because a pod can name
an image in many ways. A node that advertises only some of its images may use any other, so no image counts as unused
while there is such a node (`Expiry.misses_uses`).
"""

import logging
import math
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.images_in_use import CUT_KEY, USES_MAX, ClusterUses
from mirror.p2p.cluster.keys import USE_GROUP, Use
from mirror.push.catalog import SKEW_S_MAX, Name
from mirror.push.placement import CONFIRMED_COPIES

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from gossip import Node
    from mirror.core.oci import Digest
    from mirror.push.catalog import Record

log = logging.getLogger(__name__)

UNUSED_S: Final = 600
"""How long an image counts as used after its last container has ended, or after this agent's start. The delay covers a
pod that moves to another node, and a restart of the agent that reports the use.
"""
ALONE_S: Final = 86400.0
"""How long a node that has known others has to be alone before its own vote is enough."""
STEADY_S: Final = 3600.0
"""How long a node that is alone waits after a jump of its clock before its own vote is enough."""
SKEW_S_MIN: Final = 60.0
"""The clock difference between two nodes that is always tolerated. A larger change of this node's clock is a jump."""


class Expiry:
    """This node's view of time and of the images in use.

    In all methods, `now` is Unix time and `monotonic` is the time of this node's monotonic clock.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._changes = -1  # the value of `Node.group_changes` when the uses were last read
        self._uses: dict[bytes, Use | None] = {}
        self._in_use: set[Digest] = set()
        self._used_at: dict[Digest, float] = {}
        self._omitted_at = -math.inf  # when a node last omitted some of its images
        self._monotonic = self._started_at = self._offset = 0.0
        self._decides_alone_at = math.inf

    def start(self, now: float, monotonic: float, *, has_met: bool) -> None:
        """Start the timers once the node has joined.

        `has_met` is whether the node knew other members before its start. A later call restarts only the time for
        which uses have been observed.
        """
        self._monotonic = self._started_at = monotonic
        if self._decides_alone_at == math.inf:
            self._offset = now - monotonic
            self._decides_alone_at = monotonic + (ALONE_S if has_met else 0)

    def observe(self, now: float, monotonic: float, *, is_alone: bool) -> None:
        """Update the clocks and the images in use. Call this every few seconds."""
        # The offset between the two clocks stays the same, unless the wall clock jumps.
        last_offset = self._offset
        self._offset = now - monotonic
        self._monotonic = monotonic
        if not is_alone:
            self._decides_alone_at = monotonic + ALONE_S
        elif abs(last_offset - self._offset) > SKEW_S_MIN:
            self._decides_alone_at = max(self._decides_alone_at, monotonic + STEADY_S)
        self._read_uses()
        self._used_at = {digest: at for digest, at in self._used_at.items() if at + UNUSED_S > monotonic}

    def is_in_use(self, digests: Iterable[Digest]) -> bool:
        """Whether a container uses one of these now."""
        self._read_uses()
        return not self._in_use.isdisjoint(digests)

    def was_used(self, digests: Collection[Digest], within_s: float = UNUSED_S) -> bool:
        """Whether a container uses one of these now, or did within the last `within_s`."""
        since = self._monotonic - within_s
        return self.is_in_use(digests) or any(self._used_at.get(each, since) > since for each in digests)

    def misses_uses(self, within_s: float = 0) -> bool:
        """Whether a node omits some of its images now, or did within the last `within_s`."""
        self._read_uses()
        return CUT_KEY in self._uses or self._omitted_at > self._monotonic - within_s

    def may_be_used(self, record: Record, digests: Collection[Digest]) -> bool:
        """Whether an expired image was used recently, or this node cannot know that it was not.

        Recently means within `UNUSED_S`, or within the image's lifetime if that is shorter. `digests` are the image's
        manifests.
        """
        unused_s = min(UNUSED_S, record.expires_at - record.pushed_at)
        is_new = self._monotonic - self._started_at < unused_s
        return is_new or self.misses_uses(unused_s) or self.was_used(digests, unused_s)

    def is_agreed(self, voters: list[str], me: str) -> bool:
        """Whether this node, `me`, should write the tombstone: the votes suffice, and it is one of the first two
        voters.
        """
        is_enough = len(voters) >= CONFIRMED_COPIES or self._monotonic >= self._decides_alone_at
        return is_enough and me in voters[:CONFIRMED_COPIES]

    def _read_uses(self) -> None:
        """Update the images in use from gossip, and record the time for those that are no longer used."""
        if self._changes == self._node.group_changes:
            return
        self._changes = self._node.group_changes
        keys = self._node.keys_in_group(USE_GROUP)
        if keys != list(self._uses):
            if CUT_KEY in self._uses:
                self._omitted_at = self._monotonic
            elif CUT_KEY in keys:
                self._warn_of_omission()
            self._uses = {key: self._uses.get(key) or Use.parse(key) for key in keys}
            before = self._in_use
            self._in_use = {use.digest for use in self._uses.values() if use}
            self._used_at |= dict.fromkeys(before - self._in_use, self._monotonic)

    def _warn_of_omission(self) -> None:
        log.warning(
            "containers use more than %d images on %s, so unused pushed images are no longer deleted; "
            "remove stopped containers there, or remove images by digest with `skvaller remove`",
            USES_MAX,
            ", ".join(each.name for each in ClusterUses(self._node).advertisers(CUT_KEY)) or "a node",
        )


def kept_record(replaced: Record) -> Record:
    """Return the record that keeps a replaced image under its digest.

    All holders of the image compute the same record.
    """
    assert replaced.digest is not None
    name = Name(replaced.name.repository, replaced.digest)
    return replace(replaced, name=name, expires_at=replaced.pushed_at + UNUSED_S)


def clock_problem(offer: Record, now: float) -> str:
    """Return the reason to decline an offer whose date differs too much from this node's clock, or "" if there is none.

    The tolerated difference is:

    - for an image that expires, a tenth of its lifetime, but from `SKEW_S_MIN` to `SKEW_S_MAX`;
    - for a removal, `SKEW_S_MAX`;
    - for an image that never expires, unlimited.
    """
    if offer.digest is not None and not offer.expires_at:
        return ""
    tenth_s = (offer.expires_at - offer.pushed_at) / 10 if offer.expires_at else math.inf
    skew_s = now - offer.pushed_at
    if abs(skew_s) <= max(SKEW_S_MIN, min(tenth_s, SKEW_S_MAX)):
        return ""
    side = "ahead of" if skew_s > 0 else "behind"
    return (
        f"its clock is {abs(skew_s) / 3600:,.2f} hours {side} that of the node with the client; correct the wrong one"
    )
