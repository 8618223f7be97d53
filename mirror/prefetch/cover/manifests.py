"""Reads the manifests of spare copies, and spends as little of a registry's pull limit as possible.

A registry counts each download of a manifest as a pull. So a copy's job reuses the manifests of its lookup, and neither
of them downloads one once half of the limit is used. Layers, and manifests that a node has, cost no pull.

Copies of images that are listed by digest can still use more than half, if pods have another account than the agents.
"""

from typing import TYPE_CHECKING, Final

from cachetools import LRUCache

from mirror.core.oci import MANIFEST_BYTES_MAX, Digest
from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.prefetch.own_client import read_image
from mirror.prefetch.pullers import PullFailedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.core.oci import Reference, Repository
    from mirror.prefetch.own_client import Manifest, OwnConnection
    from mirror.upstream.pull_limits import PullLimits

KEPT_MAX: Final = 256
"""The maximum number of manifests that are kept after their lookups. Together they take `MANIFEST_BYTES_MAX`."""


class CopyManifests:
    """Reads what `OwnConnection.manifests` reads. `has_holder` returns whether any node has an object."""

    def __init__(self, limits: PullLimits, has_holder: Callable[[Digest], bool]) -> None:
        self._limits = limits
        self._has_holder = has_holder
        self._kept: LRUCache[tuple[Repository, Digest], bytes] = LRUCache(
            MANIFEST_BYTES_MAX, lambda data: max(len(data), MANIFEST_BYTES_MAX // KEPT_MAX)
        )

    async def look_up(self, agent: OwnConnection, reference: Reference) -> list[Manifest]:
        """Read an image's manifests, and keep them for its job, which may start much later."""
        manifests = await self.read(agent, reference)
        self._kept.update({(agent.repository, each.digest): each.data for each in manifests})
        return manifests

    async def read(self, agent: OwnConnection, reference: Reference) -> list[Manifest]:
        """Read an image's manifests. A tag is always resolved, which also shows how many pulls are left."""

        async def read(digest: Digest) -> bytes:
            if data := self._kept.get((agent.repository, digest)):
                return data
            if self._limits.is_half_used(agent.repository.registry) and not self._has_holder(digest):
                message = "half of the registry's pull limit is used, and the rest is left to pods"
                raise PullFailedError(message, obstacle=Obstacle.PULL_LIMIT)
            return await agent.manifest(digest)

        return await read_image(read, reference if isinstance(reference, Digest) else await agent.resolve(reference))
