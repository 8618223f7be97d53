"""Tells a store's reader when the origins of objects need to be read or recorded (`mirror.p2p.cluster.links`)."""

import asyncio
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mirror.core.oci import Digest, Repository


class OriginChanges:
    """Collects changes until they are taken. It holds each at most once, so it is no larger than the store.

    - `objects` may have other origins than before.
    - `images` were given a name by the runtime or by an import. Their stored objects belong to that repository.
    - `has_any` is set while either has an entry.
    """

    def __init__(self) -> None:
        self.objects: dict[Digest, None] = {}
        self.images: dict[tuple[Repository, Digest], None] = {}
        self.has_any = asyncio.Event()

    def add_object(self, digest: Digest) -> None:
        """Record that an object has arrived, has left or has got an origin."""
        self.objects[digest] = None
        self.has_any.set()

    def add_image(self, repository: Repository, root: Digest) -> None:
        """Record that the store has an image of a repository."""
        self.images[repository, root] = None
        self.has_any.set()

    def take(self) -> tuple[list[tuple[Repository, Digest]], list[Digest]]:
        """Return the images and the objects, and start anew."""
        taken = list(self.images), list(self.objects)
        self.images = {}
        self.objects = {}
        self.has_any.clear()
        return taken
