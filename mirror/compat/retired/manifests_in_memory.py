"""An in-memory cache of recently served manifests, which saves reading their files again.

Entries are keyed by digest, so they never become stale. The caller must still check on every request that the store has
the object and that the client may read it.

The agent no longer uses this module. It remains for programs that were written against an earlier release.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final, NamedTuple

from mirror.core.content.source import Content, part_in_memory

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.core.content.source import Request
    from mirror.core.oci import Descriptor, Digest

MANIFEST_BYTES_KEPT_MAX: Final = 32 * 1024
"""The size of the largest manifest that is cached. Nearly all are smaller. Hashing this size takes under 0.1 ms."""
COUNT_MAX: Final = 128
"""The maximum number of cached manifests. They take at most 4 MB, and usually a few hundred KB."""
KEPT_S: Final = 30.0
"""The time after which an entry expires. The store then reads the file again, and can record that it is in use."""


class Kept(NamedTuple):
    """A verified manifest. `since` is the time at which it was cached."""

    descriptor: Descriptor
    data: bytes
    since: float = 0.0


class ManifestsInMemory:
    """Cached manifests by digest. `clock` returns seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._kept: OrderedDict[Digest, Kept] = OrderedDict()

    def find(self, digest: Digest) -> Kept | None:
        """Return the cached manifest, or None if it is missing or expired."""
        kept = self._kept.get(digest)
        if kept is not None and self._clock() - kept.since > KEPT_S:
            del self._kept[digest]
            return None
        return kept

    def keep(self, descriptor: Descriptor, data: bytes) -> Kept:
        """Cache a manifest if it is small enough. A full cache evicts its oldest entry."""
        kept = Kept(descriptor, data, self._clock())
        if len(data) <= MANIFEST_BYTES_KEPT_MAX:
            self._kept.pop(descriptor.digest, None)
            self._kept[descriptor.digest] = kept
            if len(self._kept) > COUNT_MAX:
                self._kept.popitem(last=False)
        return kept


def manifest_content(kept: Kept, request: Request) -> Content:
    """Return the requested range of a cached manifest."""
    return Content(kept.descriptor, *part_in_memory(kept.data, request), "store")
