"""Chooses which keys this node advertises when its store has more than the index allows for one member.

A store has a gossip key for each object (a *content key*), and keys for its tags.

Tags come first, each with its manifest. Other objects follow from newest to oldest, because other nodes are most likely
to request an image that has just arrived. An omitted key is advertised again as soon as it fits.

This module does no I/O. While all keys fit, `changes` examines only the keys that changed. Otherwise it examines all
keys, which takes a few milliseconds.
"""

from typing import TYPE_CHECKING, Final

from gossip.state.or_set import KEYS_PER_OWNER_MAX
from mirror.p2p.cluster.grant_sharing import GRANT_KEYS_MAX
from mirror.p2p.cluster.images_in_use import USE_KEYS_MAX
from mirror.p2p.cluster.links import LINK_KEYS_MAX
from mirror.p2p.cluster.tags import VERIFIED_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

SPARE_KEYS: Final = 1024
"""The number of keys that are reserved for the kill switch, flags, rollouts, pull reports and pushed
images. Only pushed images can need more, and a node whose keys no longer fit stops accepting copies of them
(`mirror.push.reports`).
"""
ELEMENTS_MAX: Final = KEYS_PER_OWNER_MAX - VERIFIED_MAX - USE_KEYS_MAX - LINK_KEYS_MAX - GRANT_KEYS_MAX - SPARE_KEYS
"""The maximum number of keys that a node advertises for its store. The rest of gossip's limit for one member is
reserved for verified tags, the images that the node's containers use, links, grants and `SPARE_KEYS`.
"""


class AdvertisedKeys:
    """Tracks all keys of a store, and the subset that is advertised to the cluster."""

    def __init__(self, elements_max: int = ELEMENTS_MAX) -> None:
        self._elements_max = elements_max
        self._content: dict[bytes, None] = {}  # newest last
        self._tags: dict[bytes, bytes] = {}  # tag key -> content key of its manifest
        self._published: dict[bytes, None] = {}
        self._changed: dict[bytes, None] = {}

    @property
    def left_out(self) -> int:
        """The number of keys that are not advertised because of the limit."""
        return len(self._content) + len(self._tags) - len(self._published)

    def has(self, key: bytes) -> bool:
        """Whether the store has an object, even if it is not advertised."""
        return key in self._content

    def add(self, key: bytes) -> None:
        """Record that the store has an object."""
        self._content[key] = None
        self._changed[key] = None

    def remove(self, key: bytes) -> None:
        """Record that an object was removed from the store."""
        self._content.pop(key, None)
        self._changed[key] = None

    def add_tag(self, key: bytes, manifest: bytes) -> None:
        """Record that the store has a tag. `manifest` is the content key of the manifest that the tag points to."""
        self._tags[key] = manifest
        self._changed[key] = None

    def remove_tag(self, key: bytes) -> None:
        """Record that a tag was removed from the store."""
        del self._tags[key]
        self._changed[key] = None

    def changes(self) -> tuple[list[bytes], list[bytes]]:
        """Return the keys to withdraw from the index and the keys to add, for the changes since the last call."""
        changed = self._changed
        self._changed = {}
        if not changed:
            return [], []
        # The usual case: the advertised keys stay below the limit even if every change adds one. So none is left out,
        # and priorities do not matter.
        if self._published and len(self._published) + len(changed) < self._elements_max:
            return self._incremental_changes(changed)
        previous = self._published
        self._published = {}
        for key in self._by_priority():
            if len(self._published) == self._elements_max:
                break
            self._published[key] = None
        return [key for key in previous if key not in self._published], [
            key for key in self._published if key not in previous
        ]

    def _incremental_changes(self, changed: dict[bytes, None]) -> tuple[list[bytes], list[bytes]]:
        """The fast path of `changes`, for when all keys fit both before and after the change."""
        withdrawn = []
        new = []
        for key in changed:
            is_there = key in self._content or key in self._tags
            if is_there and key not in self._published:
                self._published[key] = None
                new.append(key)
            elif not is_there and key in self._published:
                del self._published[key]
                withdrawn.append(key)
        return withdrawn, new

    def _by_priority(self) -> Iterator[bytes]:
        """Yield all keys, the most useful first. A tag's manifest follows the tag, and is yielded again later."""
        for tag, manifest in reversed(self._tags.items()):
            yield tag
            if manifest in self._content:
                yield manifest
        yield from reversed(self._content)
