"""Which piece a node sends in response to a request. The decision never waits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from mirror.core.content.piece_state import Pieces, Wanted
    from mirror.p2p.pieces.download_policy import Contacts, Pace

UPLOADS_MAX: Final = 6
"""How many pieces a node sends at a time: as many as it downloads. One more or less makes a rollout slower."""
NAMES: Final = 4
"""How many other members a response names."""
ON_TRACK: Final = 2.0
"""A piece that is still arriving is forwarded if it takes at most this many times as long as usual."""

Key = TypeVar("Key")


@dataclass(frozen=True, slots=True)
class Upload(Generic[Key]):
    """A piece of a blob, from the byte `offset` of the piece on."""

    object: Key
    piece: int
    offset: int


@dataclass(frozen=True, slots=True)
class Full:
    """The uploader has no free slot."""


@dataclass(frozen=True, slots=True)
class Nothing:
    """The uploader has none of the requested pieces."""


class Uploader(Generic[Key]):
    """This node as an uploader. `pieces` returns what it has of a blob, and `pace` is its own download rate."""

    def __init__(self, pieces: Callable[[Key], Pieces | None], pace: Pace, contacts: Contacts) -> None:
        self.contacts = contacts
        self.uploads = 0
        self._pieces = pieces
        self._pace = pace

    def answer(self, wanted: Iterable[tuple[Key, Wanted]], now: float) -> Upload[Key] | Full | Nothing:
        """Pick an urgent piece, or else the rarest; the first blob wins a tie. Call `end` after an upload."""
        if self.uploads >= UPLOADS_MAX:
            return Full()
        choices = []
        for key, lacked in wanted:
            if (pieces := self._pieces(key)) and (choice := pieces.choose(lacked, self._ready(pieces, lacked, now))):
                times, piece = choice
                rank = -1 if lacked.is_urgent(piece) else times
                choices.append((rank, times, pieces, Upload(key, piece, lacked.begun.get(piece, 0))))
        if not choices:
            return Nothing()
        _, times, pieces, upload = min(choices, key=lambda each: each[0])
        pieces.gave(upload.piece, times)
        self._count(1)
        return upload

    def end(self, gift: Upload[Key], *, arrived: bool) -> None:
        """An upload is over. If not all of it `arrived`, the piece is as rare as before."""
        self._count(-1)
        if not arrived and (pieces := self._pieces(gift.object)):
            pieces.take_back(gift.piece)

    def _count(self, change: int) -> None:
        self.uploads += change
        assert 0 <= self.uploads <= UPLOADS_MAX
        self.contacts.has_free_slot = self.uploads < UPLOADS_MAX

    def _ready(self, pieces: Pieces, wanted: Wanted, now: float) -> int:
        """The arriving pieces that can be forwarded. A slow one would reach the downloader no sooner."""
        ready = 0
        for piece, arrival in pieces.coming.items():
            usual_s = self._pace.seconds(int(arrival.have) - arrival.had)
            is_on_track = usual_s is None or now - arrival.began_at <= ON_TRACK * usual_s
            if arrival.have > wanted.begun.get(piece, 0) and (is_on_track or wanted.is_urgent(piece)):
                ready |= 1 << piece
        return ready
