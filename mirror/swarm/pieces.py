"""The pieces of one object on this node: which are here, which are coming, and how often each was given.

Sets of pieces are integers, in which bit `n` stands for piece `n`: a set of a thousand costs as much as a short one.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

PIECES: Final = 256
"""A large object has so many pieces, or half as many, or something between: fewer spread later, and more cost more."""
PIECE_BYTES_MIN: Final = 2 * 1024 * 1024
"""Only for objects up to 256 MiB, which would have too few pieces otherwise. A question and its answer cost as much CPU
as half a megabyte of bytes."""
PIECE_BYTES_MAX: Final = 32 * 1024 * 1024
WINDOW_PIECES: Final = 64
"""How far beyond the first piece that it lacks a node asks for others. It bounds what lies in the spool before the
runtime reads it; below 0.1 of the object a roll-out takes longer."""


def piece_bytes(size: int) -> int:
    """How large the pieces of an object are: all members find the same power of two."""
    least = PIECE_BYTES_MIN if size <= PIECE_BYTES_MIN * PIECES // 2 else 2 * PIECE_BYTES_MIN
    return min(max(1 << (-(-size // PIECES) - 1).bit_length(), least), PIECE_BYTES_MAX)


@dataclass(frozen=True, slots=True)
class Wanted:
    """The pieces that a node lacks, that are not on their way, and that it has room for: bit `n` is `first + n`.

    `begun` has the bytes of those that broke off. The first one is `urgent` if the runtime has waited long for it.
    """

    first: int
    bits: int
    begun: Mapping[int, int] = field(default_factory=dict)
    urgent: bool = False

    @property
    def had(self) -> int:
        """The pieces that it has, or that are on their way to it."""
        return ((1 << self.first + WINDOW_PIECES) - 1) & ~(self.bits << self.first)


@dataclass(eq=False, slots=True)
class Arrival:
    """A piece on its way here since `began_at`: it had `had` bytes then, and has `have` now."""

    size: int
    began_at: float
    had: int
    have: float


class Pieces:
    """An object of `size` bytes; its last piece may be shorter than the others."""

    def __init__(self, size: int, each: int = 0) -> None:
        assert size > 0
        self.size = size
        self.piece_bytes = each or piece_bytes(size)
        self.count = -(-size // self.piece_bytes)
        self.here = 0
        self.first = 0
        """The first piece that is not here."""
        self.coming: dict[int, Arrival] = {}
        self._all = (1 << self.count) - 1
        self._begun: dict[int, int] = {}
        self._past = 0
        self._stalled = -1, 0.0
        self._given = [self._all]  # by how often

    @classmethod
    def complete(cls, size: int, before: Pieces | None = None) -> Pieces:
        """An object that is all here. What was given of it `before`, while it came, still counts."""
        pieces = cls(size)
        if before is not None:
            pieces._given = before._given  # noqa: SLF001 (of this class)
        pieces.here, pieces.first = pieces._all, pieces.count
        return pieces

    @property
    def whole(self) -> bool:
        """Whether all are here."""
        return self.first == self.count

    def size_of(self, piece: int) -> int:
        """How many bytes a piece has."""
        return min(self.piece_bytes, self.size - piece * self.piece_bytes)

    def stalled_s(self, now: float) -> float:
        """For how long the same piece has been the first that is lacked, as far as this was asked."""
        if self._stalled[0] != self.first:
            self._stalled = self.first, now
        return now - self._stalled[1]

    def wanted(self, window: int = WINDOW_PIECES, *, urgent: bool = False) -> Wanted:
        """What to ask for, of the next `window` pieces."""
        lacked = (self._all & ~self.here) >> self.first & ((1 << window) - 1)
        for piece in self.coming:
            if piece >= self.first:
                lacked &= ~(1 << piece - self.first)
        begun = {piece: self._begun[piece] for piece in self._begun if piece >= self.first}
        return Wanted(self.first, lacked, begun, urgent and bool(lacked & 1))

    def lacks(self, piece: int) -> bool:
        """Whether a piece is neither here nor on its way."""
        return not self.here >> piece & 1 and piece not in self.coming

    def begin(self, piece: int, arrival: Arrival) -> None:
        """A piece comes now."""
        assert self.lacks(piece)
        self.coming[piece] = arrival

    def end(self, piece: int) -> bool:
        """Nothing more comes of a piece; whether it is whole. Else it is wanted again from the byte where it is."""
        arrival = self.coming.pop(piece)
        if arrival.have >= arrival.size:
            self.add(piece)
            return True
        if arrival.have:
            self._begun[piece] = int(arrival.have)
        return False

    def add(self, piece: int) -> None:
        """A piece is here, wherever it came from."""
        self.here |= 1 << piece
        self._begun.pop(piece, None)
        missing = ~self.here >> self.first
        self.first += (missing & -missing).bit_length() - 1

    def skip(self, position: int) -> None:
        """What lies before a byte has gone past this node: it is not wanted, and not to be had."""
        piece, have = (self.count, 0) if position >= self.size else divmod(position, self.piece_bytes)
        self._past |= (1 << piece + bool(have)) - 1
        self.here |= (1 << piece) - 1
        self.first = max(self.first, piece)
        self._begun = {piece: have} if have else {}

    def choose(self, wanted: Wanted, can_pass_on: int) -> tuple[int, int] | None:
        """Which piece to give to one that wants these, and how often it was given: the least often, the first of them.

        An urgent one comes before all others. `can_pass_on` are pieces that are still coming and may be given as well.
        """
        can = (self.here | can_pass_on) & ~self._past & (wanted.bits << wanted.first) & self._all
        if wanted.urgent and can >> wanted.first & 1:
            can = 1 << wanted.first
        for times, given in enumerate(self._given if can else ()):
            if least := can & given:
                return times, (least & -least).bit_length() - 1
        return None

    def gave(self, piece: int, times: int) -> None:
        """A piece is given that was given so many times before."""
        self._given[times] ^= 1 << piece
        if times + 1 == len(self._given):
            self._given.append(0)
        self._given[times + 1] |= 1 << piece

    def take_back(self, piece: int) -> None:
        """One that was given did not arrive: it is as rare as before."""
        times = next(times for times, given in enumerate(self._given) if given >> piece & 1)
        if times:
            self._given[times] ^= 1 << piece
            self._given[times - 1] |= 1 << piece

    def check(self) -> None:
        """Assert what always holds."""
        assert self.here & ~self._all == 0
        assert self.here & ((1 << self.first) - 1) == (1 << self.first) - 1
        assert self.whole or not self.here >> self.first & 1
        assert not any(self.here >> piece & 1 for piece in (*self._begun, *self.coming) if piece not in self.coming)
        assert sum(self._given) == self._all
