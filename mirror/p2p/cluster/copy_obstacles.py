"""Shares through gossip why a node does not make a spare copy, although it is that node's turn.

Other nodes then step in sooner or leave the registry alone, and every agent can report the reason. A node advertises an
obstacle only while the copy is missing.

A key is `C<obstacle><hash>`. The hash is that of an image's digest, or of the full name under which it is listed.
"""

from enum import Enum
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.images_in_use import MEMBERS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from gossip import Node
    from mirror.core.oci import Digest

ANY_IMAGE: Final = ""
"""Stands for any image. A node advertises `NO_SPACE` and `PIN_LIMIT` for it while they apply to some copy."""


class Obstacle(Enum):
    """Why a node does not make a copy. The last four are special cases of the first four (`general`)."""

    NO_SPACE = b"s"
    """The copy does not fit, or the node had to release it. The key names the digest."""
    DELETED = b"d"
    """The registry does not have the image."""
    OTHER_PLATFORM = b"p"
    """The image does not exist for the node's platform."""
    FAILED = b"f"
    """The last attempt failed for another reason."""
    PIN_LIMIT = b"l"
    """The copy would exceed `containerd_pin_bytes_max`, so free disk space does not help."""
    REFUSED = b"r"
    """The registry refuses the node's login, or requires one."""
    UNAVAILABLE = b"u"
    """Neither the registry nor a peer could deliver the image."""
    PULL_LIMIT = b"q"
    """Half of the registry's pull limit is used, and the rest is left to pods."""

    @property
    def general(self) -> Obstacle:
        """The obstacle of which this one is a special case, or else this one. A node advertises both."""
        if self is Obstacle.PIN_LIMIT:
            return Obstacle.NO_SPACE
        return Obstacle.FAILED if self in {Obstacle.REFUSED, Obstacle.UNAVAILABLE, Obstacle.PULL_LIMIT} else self

    def after(self, earlier: Obstacle | None) -> Obstacle:
        """Return the obstacle that applies if this one follows `earlier`. An outage erases no registry's verdict."""
        verdicts = {Obstacle.DELETED, Obstacle.OTHER_PLATFORM, Obstacle.REFUSED}
        return earlier if earlier and earlier in verdicts and self is Obstacle.UNAVAILABLE else self

    def key(self, image: str | Digest) -> bytes:
        """Return the key for this obstacle to an image."""
        return b"C" + self.value + blake2b(str(image).encode(), digest_size=16, usedforsecurity=False).digest()

    def nodes(self, node: Node, image: str | Digest = ANY_IMAGE) -> list[str]:
        """Return the names of the members that advertise this obstacle to an image, including this node."""
        key = self.key(image)
        others = [each.name for each in node.holders(key, MEMBERS_MAX)]
        return [node.me.name, *others] if node.holds(key) else others


class OwnObstacles:
    """Advertises this node's obstacles."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._keys: set[bytes] = set()

    def advertise(self, obstacles: Iterable[tuple[Obstacle, str | Digest]]) -> None:
        """Advertise these obstacles, and withdraw all others."""
        keys = {each.key(image) for obstacle, image in obstacles for each in (obstacle, obstacle.general)}
        for key in sorted(self._keys - keys):
            self._node.remove(key)
        self._node.add_all(sorted(keys - self._keys))
        self._keys = keys
