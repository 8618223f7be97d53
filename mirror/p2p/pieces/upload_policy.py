"""Decides which piece a node sends in response to a request. The decision is made at once, without waiting for
pieces.

A node prefers the piece that it has sent least often, so that different pieces spread. An *urgent* piece goes first: it
is the requester's first missing piece, for which its runtime has waited long.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from mirror.core.content.piece_state import Pieces, Wanted
    from mirror.p2p.pieces.download_policy import Contacts, PieceRate

UPLOADS_MAX: Final = 6
"""How many pieces a node sends at a time, which is as many as it downloads. One more or fewer makes a rollout
slower.
"""
NAMES: Final = 4
"""How many other members a response names, so that the requester learns where else to ask for pieces."""
ON_TRACK: Final = 2.0
"""A piece that is still arriving is forwarded if it has taken at most this multiple of the usual time, or is urgent."""


@dataclass(frozen=True, slots=True)
class Upload[Key]:
    """The decision to send piece number `piece` of the blob `object`, starting `offset` bytes into the piece."""

    object: Key
    piece: int
    offset: int


@dataclass(frozen=True, slots=True)
class Full:
    """The uploader has no free slot."""


@dataclass(frozen=True, slots=True)
class Nothing:
    """The uploader has none of the requested pieces."""


class Uploader[Key]:
    """Picks the pieces that this node uploads, and counts the running uploads.

    `pieces` returns the pieces that this node has of a blob. `pace` is this node's own download rate. `contacts` is
    told whether an upload slot is free, which this node mentions in its own requests.
    """

    def __init__(self, pieces: Callable[[Key], Pieces | None], pace: PieceRate, contacts: Contacts) -> None:
        self.contacts = contacts
        self.uploads = 0
        self._pieces = pieces
        self._pace = pace

    def answer(self, wanted: Iterable[tuple[Key, Wanted]], now: float) -> Upload[Key] | Full | Nothing:
        """Pick an urgent piece, or else the one that this node has sent least often. The first blob wins a tie.

        `wanted` has each requested blob with the pieces that the requester lacks.

        If the result is an `Upload`, the caller has to call `end` when the upload is over.
        """
        if self.uploads >= UPLOADS_MAX:
            return Full()
        choices = []
        for key, lacked in wanted:
            if (pieces := self._pieces(key)) and (choice := pieces.choose(lacked, self._ready(pieces, lacked, now))):
                times_sent, piece = choice
                rank = -1 if lacked.is_urgent(piece) else times_sent
                choices.append((rank, times_sent, pieces, Upload(key, piece, lacked.begun.get(piece, 0))))
        if not choices:
            return Nothing()
        _, times_sent, pieces, upload = min(choices, key=lambda each: each[0])
        pieces.gave(upload.piece, times_sent)
        self._count(1)
        return upload

    def end(self, gift: Upload[Key], *, arrived: bool) -> None:
        """Free the slot of the upload `gift`. `arrived` says whether all of it was sent; if not, it is not counted as
        sent.
        """
        self._count(-1)
        if not arrived and (pieces := self._pieces(gift.object)):
            pieces.take_back(gift.piece)

    def _count(self, change: int) -> None:
        self.uploads += change
        assert 0 <= self.uploads <= UPLOADS_MAX
        self.contacts.has_free_slot = self.uploads < UPLOADS_MAX

    def _ready(self, pieces: Pieces, wanted: Wanted, now: float) -> int:
        """Return a bit mask of the pieces that are still arriving here and can be forwarded.

        A slow piece is left out unless it is urgent, because the downloader would receive it just as slowly.
        """
        ready = 0
        for piece, arrival in pieces.coming.items():
            usual_s = self._pace.seconds(int(arrival.have) - arrival.had)
            is_on_track = usual_s is None or now - arrival.began_at <= ON_TRACK * usual_s
            if arrival.have > wanted.begun.get(piece, 0) and (is_on_track or wanted.is_urgent(piece)):
                ready |= 1 << piece
        return ready
