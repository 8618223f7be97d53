"""Which of this node's elements the cluster is told, when its store has more than fit into the index.

Tags come first, each with its manifest. Of all other objects the latest count: an image that has just arrived is the
one that the next nodes ask for. What is left out comes back as soon as there is room.

Nothing here does I/O. `changes` looks only at what changed while all fits, else at everything: some milliseconds.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from gossip.state.or_set import KEYS_PER_OWNER_MAX
from mirror.p2p.cluster.images_in_use import USES_MAX
from mirror.p2p.cluster.keys import UseWord
from mirror.p2p.cluster.tags import VERIFIED_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

ELEMENTS_MAX: Final = KEYS_PER_OWNER_MAX - VERIFIED_MAX - 1 - USES_MAX - len(UseWord)
"""The others have their place beside the store's: what a node says of tags that it verified, of the kill switch, and of
the images that its containers use."""


class Advertised:
    """The elements of a store, and those among them that the cluster is told."""

    def __init__(self, elements_max: int = ELEMENTS_MAX) -> None:
        self._elements_max = elements_max
        self._content: dict[bytes, None] = {}  # the latest comes last
        self._tags: dict[bytes, bytes] = {}  # with the elements of their manifests
        self._told: dict[bytes, None] = {}
        self._changed: dict[bytes, None] = {}

    @property
    def left_out(self) -> int:
        """How many elements there was no room for."""
        return len(self._content) + len(self._tags) - len(self._told)

    def has(self, key: bytes) -> bool:
        """Whether the store has an object, be it left out or not."""
        return key in self._content

    def add(self, key: bytes) -> None:
        """The store has an object."""
        self._content[key] = None
        self._changed[key] = None

    def remove(self, key: bytes) -> None:
        """The store does not have it any more."""
        self._content.pop(key, None)
        self._changed[key] = None

    def add_tag(self, key: bytes, manifest: bytes) -> None:
        """The store has a tag; `manifest` is the element of what it means."""
        self._tags[key] = manifest
        self._changed[key] = None

    def remove_tag(self, key: bytes) -> None:
        """The store does not know the tag any more."""
        del self._tags[key]
        self._changed[key] = None

    def changes(self) -> tuple[list[bytes], list[bytes]]:
        """What to withdraw, and then what to add, since this was asked last."""
        changed, self._changed = self._changed, {}
        if not changed:
            return [], []
        if self._told and len(self._told) + len(changed) < self._elements_max:
            return self._follow(changed)
        before, self._told = self._told, {}
        for key in self._by_use():
            if len(self._told) == self._elements_max:
                break
            self._told[key] = None
        return [key for key in before if key not in self._told], [key for key in self._told if key not in before]

    def _follow(self, changed: dict[bytes, None]) -> tuple[list[bytes], list[bytes]]:
        """The same where nothing was left out, and nothing will be."""
        withdrawn, new = [], []
        for key in changed:
            is_there = key in self._content or key in self._tags
            if is_there and key not in self._told:
                self._told[key] = None
                new.append(key)
            elif not is_there and key in self._told:
                del self._told[key]
                withdrawn.append(key)
        return withdrawn, new

    def _by_use(self) -> Iterator[bytes]:
        """All elements, the most useful first; some of them twice."""
        for tag, manifest in reversed(self._tags.items()):
            yield tag
            if manifest in self._content:
                yield manifest
        yield from reversed(self._content)
