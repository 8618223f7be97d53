"""Lists the objects of an image for this node's platform. A node that holds all of them has a complete copy."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from cachetools import FIFOCache

from mirror.core.content.image_objects import read_manifest, walk_to_image
from mirror.core.errors import SourceError

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.core.content.source import Source
    from mirror.core.oci import Digest, Repository

IMAGES_MAX: Final = 1024
"""The maximum number of images whose objects are cached."""
ANSWER_S_MAX: Final = 20.0
"""The time limit for reading the manifests of one image."""
AGAIN_S: Final = 600.0
"""How long to wait before looking up an image again after the lookup failed."""


class Layers:
    """Reads manifests from a source, which may be the whole cluster, and caches the objects that they list."""

    def __init__(self, source: Source, clock: Callable[[], float]) -> None:
        self._source = source
        self._clock = clock
        self._missed: dict[Digest, float] = {}
        self._known: FIFOCache[Digest, frozenset[Digest]] = FIFOCache(IMAGES_MAX)

    async def of(self, repository: Repository, root: Digest) -> frozenset[Digest]:
        """Return the digests of this platform's manifest, its configuration and its layers.

        `root` is the image's digest, which may be that of an index with several platforms. The set is empty if the
        image does not exist for this platform, or if its manifests cannot be read. A failure is remembered for
        `AGAIN_S`.
        """
        if root in self._known:
            return self._known[root]
        self._missed = {each: at for each, at in self._missed.items() if at > self._clock() - AGAIN_S}
        if root in self._missed:
            return frozenset()
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                found = self._known[root] = await self._find(repository, root)
        except (SourceError, TimeoutError, ValueError):
            self._missed[root] = self._clock()
            return frozenset()
        return found

    async def _find(self, repository: Repository, root: Digest) -> frozenset[Digest]:
        steps = await walk_to_image(partial(read_manifest, self._source, repository), root)
        return frozenset([steps[-1].digest, *(each.digest for each in steps[-1].objects)] if steps else [])
