"""Announces rollouts through gossip. An *update* says that containers are moving from one image to another image of the
same repository.

An update's key is `R<1 or 0><algorithm><digest of the old image><use key of the new image>`, where 1 means that the
update is `confirmed` (see `Update`). A *use key* has an image's digest and name; `mirror.p2p.cluster.keys` defines it
and explains the notation. All update keys are in one *group*, so that gossip can list them.
"""

from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.images_in_use import MEMBERS_MAX, PLATFORM
from mirror.p2p.cluster.keys import UPDATE_GROUP, USE_GROUP, Use, content_key

if TYPE_CHECKING:
    from gossip import Node
    from mirror.core.oci import Digest

ANNOUNCED_S: Final = 60.0
"""How long an update stays in the index."""
ANNOUNCED_MAX: Final = 16
"""The maximum number of updates that one node announces at once. The oldest is withdrawn first."""


@dataclass(frozen=True, slots=True)
class Update:
    """A change of containers from one image to another.

    `old` is the digest of the old image, and `new` is the name and digest of the new one. `confirmed` is true once a
    node has replaced the old image. Until then, a node has only begun to pull the new one.
    """

    old: Digest
    new: Use
    confirmed: bool

    @property
    def key(self) -> bytes:
        """The update's key in the index."""
        return UPDATE_GROUP + (b"1" if self.confirmed else b"0") + content_key(self.old) + self.new.key

    @classmethod
    @lru_cache(256)  # the same few keys are read at every poll
    def parse(cls, key: bytes) -> Update | None:
        """Parse a key. Returns None if it is not a valid update, since a member can send any bytes."""
        for length in (33, 65):  # the length of a content key with SHA-256 or SHA-512
            # The old digest is wrapped in a use key with a dummy name, so that `Use.parse` validates it.
            old = Use.parse(USE_GROUP + key[2 : 2 + length] + b"localhost/any")
            new = Use.parse(key[2 + length :])
            if old and new and (update := cls(old.digest, new, key[1:2] == b"1")).key == key:
                return update
        return None


class ClusterUpdates:
    """Announces this node's updates and reads those of other members. `now` is in monotonic seconds."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._until: dict[bytes, float] = {}

    def announce(self, update: Update, now: float) -> None:
        """Announce an update to all members for `ANNOUNCED_S`."""
        if self._until.pop(update.key, None) is None:
            self._node.add(update.key)
        self._until[update.key] = now + ANNOUNCED_S
        self.withdraw_old(now)

    def withdraw_old(self, now: float) -> None:
        """Withdraw the announcements that have expired or exceed `ANNOUNCED_MAX`."""
        for key, until in list(self._until.items()):
            if until <= now or len(self._until) > ANNOUNCED_MAX:
                del self._until[key]
                self._node.remove(key)

    def heard(self) -> list[Update]:
        """Return the updates of other members with this node's platform. Other platforms need different layers."""
        platform = self._node.me.attributes.get(PLATFORM)
        return [
            update
            for key in self._node.keys_in_group(UPDATE_GROUP)
            if (update := Update.parse(key))
            and any(each.attributes.get(PLATFORM) == platform for each in self._node.holders(key, MEMBERS_MAX))
        ]
