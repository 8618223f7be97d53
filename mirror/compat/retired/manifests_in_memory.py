"""Manifests that a store gave a moment ago, with their bytes: whoever asks next needs no file.

A digest names its bytes, so nothing here is ever outdated. Whether the store still has the object, and who may have it,
is asked each time, and not here.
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
"""Larger ones are not kept; nearly all are smaller. One of this size is hashed within 0.1 ms."""
COUNT_MAX: Final = 128
"""So many are kept, the latest: 4 MB at the very most, and some hundred KB as a rule."""
KEPT_S: Final = 30.0
"""After that the file is looked at again. A store may note there when it was used."""


class Kept(NamedTuple):
    """A manifest; its bytes were found right."""

    descriptor: Descriptor
    data: bytes
    since: float = 0.0


class ManifestsInMemory:
    """The manifests, by digest. `clock` is in seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._kept: OrderedDict[Digest, Kept] = OrderedDict()

    def find(self, digest: Digest) -> Kept | None:
        """What is kept of one."""
        kept = self._kept.get(digest)
        if kept is not None and self._clock() - kept.since > KEPT_S:
            del self._kept[digest]
            return None
        return kept

    def keep(self, descriptor: Descriptor, data: bytes) -> Kept:
        """Keep one if it is small, in the place of the one that was kept first."""
        kept = Kept(descriptor, data, self._clock())
        if len(data) <= MANIFEST_BYTES_KEPT_MAX:
            self._kept.pop(descriptor.digest, None)
            self._kept[descriptor.digest] = kept
            if len(self._kept) > COUNT_MAX:
                self._kept.popitem(last=False)
        return kept


def manifest_content(kept: Kept, request: Request) -> Content:
    """The part of a manifest that a request wants."""
    return Content(kept.descriptor, *part_in_memory(kept.data, request), "store")
