"""What an image consists of, as far as a source has its manifests: its configuration and layers, with their sizes.

An index counts as its image for this machine's platform. If that is not there, it counts as those that are.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final

from mirror.content.manifest import Described, descriptors
from mirror.content.platforms import best_first
from mirror.content.source import Request, read_all
from mirror.errors import SourceError
from mirror.oci import MANIFEST_BYTES_MAX, Digest, Kind, Repository

if TYPE_CHECKING:
    from mirror.content.source import Source

CHILDREN_MAX: Final = 64
_ANY: Final = Repository.parse("localhost", "any")
"""A store finds a digest whatever repository it is asked for in."""


async def image_objects(store: Source, digest: Digest) -> dict[Digest, int] | None:
    """The sizes of an image's blobs by digest, 0 where none is told; None if the store does not have its manifest."""
    listed = await _read(store, digest)
    if listed is None:
        return None
    images = [each for each in listed if each.kind is Kind.MANIFEST][:CHILDREN_MAX]
    # A client may have fetched the manifests for other platforms too, without their layers.
    for chosen in [best_first(images)[:1], images] if images else []:
        found = [objects for each in chosen if (objects := await _read(store, each.digest)) is not None]
        if found:
            return _sizes(list(chain.from_iterable(found)))
    return None if images else _sizes(listed)


async def _read(store: Source, digest: Digest) -> list[Described] | None:
    """What a manifest lists; None if it is not there."""
    try:
        content = await store.open(Request(_ANY, Kind.MANIFEST, digest))
        return descriptors(await read_all(content.body, MANIFEST_BYTES_MAX))
    except (SourceError, ValueError):
        return None


def _sizes(objects: list[Described]) -> dict[Digest, int]:
    return {each.digest: each.size or 0 for each in objects if each.kind is Kind.BLOB}
