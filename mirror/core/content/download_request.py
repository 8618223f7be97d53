"""The request of the stages that move bytes: `Pull`, `Herd`, `Rescue` and their sources.

The stages before them have only the client's `Request`, so they can neither read nor set the state of a download.
"""

from dataclasses import dataclass, field, fields, replace
from operator import attrgetter
from typing import TYPE_CHECKING, Final, Self

from mirror.core.content.source import Request
from mirror.core.oci import ByteRange

if TYPE_CHECKING:
    from collections.abc import Iterable

    from mirror.core.content.gaps import PieceMap

_client_fields: Final = attrgetter(*(each.name for each in fields(Request)))


@dataclass(slots=True, unsafe_hash=True)
class DownloadRequest(Request):
    """A request, with what the agent has decided and found out while it downloads the object.

    | from `Pull` and its transfers | meaning |
    |---|---|
    | `hashes` | the caller hashes the bytes, so the source need not verify a small blob first |
    | `saves_memory` | the agent is short of memory, so it streams a blob instead of verifying it in memory first |
    | `past_mirrors` | use the registry itself, and none of its mirrors |
    | `is_early` | the agent fetches a small object that a runtime will request (`mirror.p2p.transfers.early`) |
    | `gaps` | the record of which pieces the caller's file has, if the caller accepts pieces in any order |
    | `slot_at` | a holder that has already admitted this node as a downloader of the object (an *upload slot*) |

    | from the search for a source | meaning |
    |---|---|
    | `left_out` | the peers that failed during this response, and are avoided for the rest of it |
    | `missed` | the peers that were tried without success; all copies of a request share the set |
    | `replaces_peer` | a peer is already sending the blob to this client (`mirror.upstream.recent_logins`) |
    """

    hashes: bool = field(default=False, compare=False)
    saves_memory: bool = field(default=False, repr=False, compare=False)
    past_mirrors: bool = field(default=False, compare=False)
    is_early: bool = field(default=False, repr=False, compare=False)
    gaps: PieceMap | None = field(default=None, repr=False, compare=False)
    slot_at: str = field(default="", repr=False, compare=False)
    left_out: frozenset[str] = frozenset()
    missed: set[str] = field(default_factory=set, repr=False, compare=False)
    replaces_peer: bool = field(default=False, repr=False, compare=False)

    @classmethod
    def of(cls, request: Request) -> Self:
        """Start the download for a client's request. A request that already belongs to one is returned as it is."""
        return request if isinstance(request, cls) else cls(*_client_fields(request))

    def behind_pieces(self) -> Self:
        """Return a request whose range starts at the first piece that the caller's file still lacks (see `gaps`).

        Pieces may have arrived since this request was made. If its range starts there or later, it is returned as is.
        """
        if self.gaps is None or self.gaps.come <= (self.range.first if self.range else 0):
            return self
        return self.in_part(ByteRange.starting_at(self.gaps.come))

    def without(self, members: Iterable[str]) -> Self:
        """Return a copy of the request that avoids these members."""
        return replace(self, left_out=self.left_out.union(members))
