"""Puts the parts of this package together for `mirror.app`."""

from __future__ import annotations

import asyncio
import math
import time
from typing import TYPE_CHECKING, Any, Final

from mirror.push.api import PushApi
from mirror.push.catalog import object_key
from mirror.push.directory import Directory
from mirror.push.names import Names
from mirror.push.replicator import Replicator
from mirror.push.source import ForClients, ForPeers, PushedImages, PushedOrUpstream, Registries
from mirror.push.token import PushTokens

if TYPE_CHECKING:
    from collections.abc import Callable

    from gossip import ClusterSecret, Node
    from mirror.cluster.tags import ClusterTags
    from mirror.content.listings import Lists
    from mirror.content.source import Source
    from mirror.observability.metrics import Metrics
    from mirror.oci import Digest, Kind
    from mirror.settings.settings import Settings
    from mirror.upstream.source import Upstream

UPLOADS_CHECK_S: Final = 30.0


class PushService:
    """Pushed images on this node.

    `peers` fetches blobs from the members that a `mirror.push.source.HolderIndex` names. `protects` says whether any
    registry is protected.
    """

    def __init__(
        self,
        settings: Settings,
        node: Node,
        tags: ClusterTags,
        secret: ClusterSecret,
        *,
        peers: Source,
        metrics: Metrics,
        protects: Callable[[], bool],
    ) -> None:
        def changed(digest: Digest, kind: Kind, is_here: bool) -> None:
            (node.add if is_here else node.remove)(object_key(digest, kind))

        self._settings = settings
        self.registries = registries = Registries(settings.push_registries)
        self._directory = directory = Directory(settings.push_dir, settings.push_bytes_max, time.monotonic, changed)
        self._replicator = Replicator(node, tags, directory, peers)
        self._images = PushedImages(registries, self._replicator, directory, peers)
        self._names = Names(self._replicator, directory, math.ceil(settings.push_expiry_days * 86400), protects)
        self.api = PushApi(self._names, directory, registries, PushTokens(secret), metrics)
        metrics.pushed_images.set_function(lambda: len(self._replicator.catalog.images(time.time())))
        metrics.pushed_images_under_replicated.set_function(self._under_replicated)
        metrics.pushed_bytes.set_function(lambda: directory.bytes)
        metrics.pushed_bytes_max.set(directory.bytes_max)

    async def load(self) -> None:
        """Read this node's copies, before the node joins. Raises `OSError`."""
        await self._directory.load()
        self._replicator.publish()

    async def run(self) -> None:
        """Keep the copies in order, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._replicator.run(has_seeds=bool(self._settings.seeds)))
            while True:
                await asyncio.sleep(UPLOADS_CHECK_S)
                await self.api.end_abandoned(time.monotonic())

    async def hand_over(self) -> None:
        """Let other nodes take over this node's copies before it leaves."""
        await self._replicator.hand_over(self._settings.grace_s)

    def upstream(self, *args: Any, **kwargs: Any) -> Upstream:
        """Like `Upstream`, but the cluster answers for the registries that take pushes."""
        return PushedOrUpstream(self._images, *args, **kwargs)

    def for_clients(self, pull: Source, mirror: Source, lists: Lists) -> ForClients:
        """What the client port serves: pushed images through `pull`, and all others through `mirror` and `lists`."""
        return ForClients(self._images, pull, mirror, lists)

    def for_peers(self, others: Source) -> ForPeers:
        """What the peer port serves: this node's copies, and `others`."""
        return ForPeers(self._images, others)

    async def answer(self, _query: object) -> dict[str, Any]:
        """The local API's list of pushed images."""
        await self._replicator.joined.wait()
        space = {"bytes": self._directory.bytes, "bytes_max": self._directory.bytes_max}
        view = {"registries": self.registries.patterns, "images": self._names.view(), "now": time.time()}
        return view | space

    def _under_replicated(self) -> int:
        return sum(len(each["holders"]) < each["copies_wanted"] for each in self._names.view())
