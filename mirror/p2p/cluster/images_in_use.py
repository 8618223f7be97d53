"""What nodes tell each other of the images that their containers use.

Nobody tells anything until a member wants to know: most clusters do without, and then it costs nothing. Who tells says
so (`UseWord.TOLD`), since a node that uses nothing, and an agent of an earlier release, name no image either.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from mirror.core.oci import parse_image_name
from mirror.p2p.cluster.keys import USE_GROUP, Use, UseWord

if TYPE_CHECKING:
    from collections.abc import Collection

    from gossip import Member, Node
    from mirror.core.oci import Repository

PLATFORM: Final = "platform"
"""The attribute of a member's record that tells which images it runs, such as linux/amd64."""
USES_MAX: Final = 256
"""A node names so many images; the last ones by name are left out."""
MEMBERS_MAX: Final = 10_000


class ClusterUses:
    """What this node hears from the others, and tells them."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._told: frozenset[bytes] = frozenset()
        self._said: frozenset[UseWord] = frozenset()

    @property
    def wanted(self) -> bool:
        """Whether any member, be it this one, wants to know what images are in use."""
        return UseWord.WANTED in self._said or bool(self._node.holders(UseWord.WANTED.value, 1))

    def say(self, *words: UseWord) -> None:
        """Say just this of what the node does, and not that it has told its images: `tell` does so."""
        said = frozenset(words)
        for word in UseWord:
            if word is not UseWord.TOLD and word in said - self._said:
                self._node.add(word.value)
            elif word is not UseWord.TOLD and word in self._said - said:
                self._node.remove(word.value)
        self._said = said

    def tell(self, uses: Collection[Use] | None) -> None:
        """Name the images that this node uses; None withdraws all that it told."""
        keys = frozenset(
            [UseWord.TOLD.value, *(use.key for use in sorted(uses)[:USES_MAX])] if uses is not None else []
        )
        for key in sorted(self._told - keys):
            self._node.remove(key)
        self._node.add_all(sorted(keys - self._told))
        self._told = keys

    def used(self) -> dict[Use, list[Member]]:
        """Each image that visible members use, with these; without this node."""
        found = {}
        for key in self._node.keys_in_group(USE_GROUP):
            if (use := Use.parse(key)) and (users := self._node.holders(key, MEMBERS_MAX)):
                found[use] = users
        return found

    def count_users(self, repository: Repository) -> dict[Use, int]:
        """For each image of a repository, how many other members of this node's platform use it."""
        name, here = str(repository).encode(), self._node.me.attributes.get(PLATFORM)
        counts = {}
        for key in self._node.keys_in_group(USE_GROUP):
            if name in key and (use := Use.parse(key)) and parse_image_name(use.image)[0] == repository:
                users = self._node.holders(key, MEMBERS_MAX)
                counts[use] = sum(each.attributes.get(PLATFORM) == here for each in users)
        return {use: count for use, count in counts.items() if count}

    def who(self, word: UseWord) -> list[Member]:
        """The other visible members that say this."""
        return self._node.holders(word.value, MEMBERS_MAX)
