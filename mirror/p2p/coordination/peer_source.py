"""The interface through which a herd downloads from peers, whole or in pieces."""

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.core.content.download_request import DownloadRequest
    from mirror.core.content.source import Content, Request
    from mirror.core.oci import Descriptor
    from mirror.p2p.cluster.members import Holder
    from mirror.p2p.peers.ranking import Search


class PeerSource(Protocol):
    """What the herd needs from the peers."""

    async def resolve(self, request: Request) -> Descriptor:
        """See `mirror.core.content.source.Source`."""
        ...

    async def open(self, request: Request) -> Content:
        """See `mirror.core.content.source.Source`."""
        ...

    async def open_from(self, holders: Sequence[Holder], request: DownloadRequest, search: Search) -> Content:
        """Open at one of these, or at a peer that they name; see `mirror.p2p.peers.source`. Raises `SourceError`."""
        ...
