"""Fetches images into the agent's own layout store, for example on a podman host.

The puller requests the image through the agent's client listener, as a runtime would. The store keeps the objects that
the agent serves this way, if it has space for them.
"""

from typing import TYPE_CHECKING

from mirror.core.content.image_objects import image_objects
from mirror.core.content.manifest import descriptors
from mirror.core.content.source import Request
from mirror.core.errors import SourceError
from mirror.core.oci import Kind, parse_image_name
from mirror.prefetch.pullers import PullFailedError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection
    from pathlib import Path

    from mirror.core.content.source import Source
    from mirror.core.oci import Digest, Reference, Repository
    from mirror.prefetch.credentials import Login
    from mirror.prefetch.own_client import OwnClient


class LayoutPuller:
    """A `Puller` that uses the agent's own client to fill `store`, whose files are in `layout_dir`.

    `meaning` returns the digest that a name last resolved to, or None. `before_pull` prepares the store.
    """

    disk_factor = 1.0
    admit: Callable[[int], Awaitable[None]] | None = None
    """Gets the bytes that the store lacks before the first blob is fetched, and raises if they do not fit."""

    def __init__(
        self,
        client: OwnClient,
        store: Source,
        layout_dir: Path,
        meaning: Callable[[Repository, Reference], Digest | None],
        before_pull: Callable[[], Awaitable[None]] | None,
    ) -> None:
        self._before_pull = before_pull
        self._client = client
        self._store = store
        self._layout_dir = layout_dir
        self._last_digest = meaning

    async def directory(self) -> Path:
        """Return the store's directory."""
        return self._layout_dir

    async def has(self, image: str) -> bool:
        """Whether the store has every object of the image."""
        repository, reference = parse_image_name(image)
        root = self._last_digest(repository, reference)
        objects = await image_objects(self._store, root, repository) if root else None
        return objects is not None and all([await self._holds(repository, digest) for digest in objects])

    async def _holds(self, repository: Repository, digest: Digest) -> bool:
        try:
            await self._store.resolve(Request(repository, Kind.BLOB, digest))
        except SourceError:
            return False
        return True

    async def pull(self, image: str, login: Login | None) -> None:
        """Fetch the image's objects one at a time. Objects that are already in the store are read locally."""
        repository, reference = parse_image_name(image)
        if self._before_pull:
            await self._before_pull()
        async with self._client.connect(repository, login) as agent:
            listed = descriptors((await agent.manifests(reference))[-1].data)
            sizes = {each.digest: each.size or 0 for each in listed if each.kind is Kind.BLOB}
            if self.admit:
                await self.admit(sum([sizes[each] for each in sizes if not await self._holds(repository, each)]))
            for digest in sizes:
                async for _ in agent.read(digest):
                    pass
        if not await self.has(image):
            raise PullFailedError("the store has too little free space (layout_bytes_max)")

    async def drop_leftovers(self, wanted: Collection[str]) -> None:
        """Do nothing: the store evicts the objects of an unfinished pull like any others, least recently used first."""

    async def expire(self, *, disk_full: bool) -> bool:
        """Do nothing, because the store evicts objects by itself. Returns False: a later call has nothing to release.

        The method belongs to `Stager`, the interface for fetching an image without giving it a name in the runtime.
        This puller qualifies, because it does not create images in a runtime.
        """
        return False
