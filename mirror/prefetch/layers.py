"""Lists the objects of an image for this node's platform. A node that holds all of them has a complete copy."""

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from cachetools import TTLCache

from mirror.core.content.image_objects import other_entries, read_manifest, walk_to_image
from mirror.core.errors import NotFoundError, SourceError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from mirror.core.content.image_objects import Step
    from mirror.core.content.source import Source
    from mirror.core.oci import Digest, Repository

IMAGES_MAX: Final = 12_000
"""The maximum number of images whose objects are cached. It is above the running and listed images together."""
UNUSED_S: Final = 3600.0
"""How long an image stays cached after its last use."""
ANSWER_S_MAX: Final = 20.0
"""The time limit for reading the manifests of one image."""
AGAIN_S: Final = 600.0
"""How long to wait before looking up an image again after the lookup failed."""


class _Image(NamedTuple):
    sizes: dict[Digest, int]
    other_entries: tuple[Digest, ...]


class Layers:
    """Reads manifests from a source, which may be the whole cluster, and caches the objects that they list."""

    def __init__(self, source: Source, clock: Callable[[], float]) -> None:
        self._source = source
        self._clock = clock
        self._missed: TTLCache[Digest, float] = TTLCache(IMAGES_MAX, UNUSED_S, clock)
        self._awaited: TTLCache[Digest, Digest] = TTLCache(IMAGES_MAX, UNUSED_S, clock)  # a manifest without a holder
        self._known: TTLCache[Digest, _Image] = TTLCache(IMAGES_MAX, UNUSED_S, clock)

    async def of(self, repository: Repository, root: Digest) -> frozenset[Digest]:
        """Return the digests of this platform's manifest, its configuration and its layers.

        `root` is the image's digest, which may be that of an index with several platforms. The set is empty if the
        image does not exist for this platform, or if its manifests cannot be read. A failure is remembered for
        `AGAIN_S`.
        """
        return frozenset(await self.of_held(repository, root, lambda _digest: True) or ())

    async def of_held(
        self, repository: Repository, root: Digest, is_held: Callable[[Digest], bool]
    ) -> Collection[Digest] | None:
        """Return what `of` returns, or None if the manifests cannot be read.

        Only manifests that the cluster holds are read, because every node would ask the registry for the others.
        """
        if (known := self._cached(root)) is not None:
            return known.sizes
        if self._clock() < self._missed.get(root, 0) or not is_held(self._awaited.get(root, root)):
            return None
        self._awaited.pop(root, None)

        async def read(digest: Digest) -> bytes:
            if not is_held(digest):
                self._awaited[root] = digest
                raise NotFoundError(f"no node has {digest}")
            return await read_manifest(self._source, repository, digest)

        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                steps = await walk_to_image(read, root)
        except SourceError, TimeoutError, ValueError:
            if root not in self._awaited:
                self._missed[root] = self._clock() + AGAIN_S
            return None
        self.learn(root, steps)
        return self._known[root].sizes

    def retry(self, is_held: Callable[[Digest], bool]) -> None:
        """Forget the failures of the images whose root the cluster holds."""
        for root in list(filter(is_held, self._missed)):
            self._missed.pop(root, None)

    def learn(self, root: Digest, steps: Sequence[Step]) -> None:
        """Cache an image whose manifests for this platform have been read."""
        self._known[root] = _Image(_sizes(steps[-1]) if steps else {}, tuple(other_entries(steps)))

    def sizes(self, root: Digest) -> Mapping[Digest, int]:
        """Return the sizes of a cached image's objects."""
        return known.sizes if (known := self._cached(root)) else {}

    def other_entries(self, root: Digest) -> Sequence[Digest]:
        """Return `mirror.core.content.image_objects.other_entries` of a cached image."""
        return known.other_entries if (known := self._known.get(root)) else ()

    def _cached(self, root: Digest) -> _Image | None:
        if (known := self._known.get(root)) is not None:
            self._known[root] = known  # renews the entry
        return known


def _sizes(manifest: Step) -> dict[Digest, int]:
    # Clients download a layer that has `urls` from there, so it is no part of a copy.
    blobs = (each for each in manifest.objects if not each.descriptor.get("urls"))
    return {manifest.digest: len(manifest.data)} | {each.digest: each.size or 0 for each in blobs}
