"""Finds out whether another node is downloading a blob, without claiming the blob's lease (`mirror.p2p.coordination`).

With `prefetch_rollouts`, a node prefetches an image that another node has begun to pull for a pod. The prefetching node
lacks that pod's credentials for the registry, so it must not become the leader. It asks the blob's coordinator which
node leads, and then asks that leader whether it is downloading. If the leader can share its download, the caller goes
on to request the blob. The coordinator then makes it a follower, unless the leader has stopped in the meantime.
"""

from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.keys import object_name

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from mirror.core.oci import Digest
    from mirror.p2p.cluster.rendezvous import Roster
    from mirror.p2p.coordination.messages import Part

BLOBS_PER_SPOOL: Final = 4
"""A blob that the leader keeps only in its spool counts as too large if its size exceeds `spool_bytes_max` divided by
this number. Runtimes usually pull three blobs at a time, so the spool may be unable to keep such a blob whole.
"""


class Download(Enum):
    """The state of a blob's download on its leader."""

    NONE = auto()
    """No leader is known, or none reports a download."""
    SHARED = auto()
    """The leader is downloading the blob, and other nodes can read it meanwhile."""
    TOO_LARGE = auto()
    """The blob is large or of unknown size, so the leader may drop its start (`mirror.p2p.transfers.spool_window`). A
    late reader might then need the registry, and a slow reader could delay the leader's pod.
    """


class Leaders:
    """Queries members for their state in a blob's download, which is a `Part`.

    - `own_part(registry, digest)` returns this node's state.
    - `part_of(member, registry, digest)` requests another member's state, and returns None without a response.
    - `spool_bytes_max` is this node's setting. All nodes are assumed to have the same value.
    """

    def __init__(
        self,
        roster: Callable[[], Roster],
        own_part: Callable[[str, Digest], Part],
        part_of: Callable[[str, str, Digest], Awaitable[Part | None]],
        spool_bytes_max: int,
    ) -> None:
        self._roster = roster
        self._own_part = own_part
        self._part_of = part_of
        self._bytes_max = spool_bytes_max // BLOBS_PER_SPOOL

    async def download(self, registry: str, digest: Digest) -> Download:
        """Return the state of a blob's download on the first leader that reports one.

        A leader that does not answer is skipped. The result is `Download.NONE` if no leader reports a download, or if
        the coordinator does not answer.
        """
        coordinator = self._roster().in_cluster(object_name(registry, digest).encode())[0]
        report = await self._ask(coordinator, registry, digest)
        for leader in report.leaders if report else ():
            if (part := await self._ask(leader, registry, digest)) and part.taking:
                # `backed` means that the leader can read earlier bytes from its runtime's download. It then does not
                # depend on its spool, so the size does not matter.
                return Download.SHARED if part.backed or 0 < part.size <= self._bytes_max else Download.TOO_LARGE
        return Download.NONE

    async def _ask(self, name: str, registry: str, digest: Digest) -> Part | None:
        if name == self._roster().me.name:
            return self._own_part(registry, digest)
        return await self._part_of(name, registry, digest)
