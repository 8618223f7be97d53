"""What a node gives to one that asks for pieces: decided at once, without waiting for anything."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from mirror.swarm.pieces import Arrival, Pieces, Wanted
    from mirror.swarm.taking import Contacts, Pace

GIVES: Final = 6
"""How many pieces a node gives at a time: as many as it takes (`mirror.swarm.taking.TAKES`). One more or less than that
makes a roll-out slower."""
NAMES: Final = 4
"""How many others an answer names."""
ON_TRACK: Final = 2.0
"""A piece that is still coming is passed on if it takes at most so many times as long as pieces usually do: whoever
takes it from here gets it no sooner."""

Key = TypeVar("Key")


@dataclass(frozen=True, slots=True)
class Gift(Generic[Key]):
    """A piece of an object, from the byte `offset` of the piece on."""

    object: Key
    piece: int
    offset: int


@dataclass(frozen=True, slots=True)
class Full:
    """All of the giver's places are taken."""


@dataclass(frozen=True, slots=True)
class Nothing:
    """The giver has none of the pieces that are wanted."""


class Giver(Generic[Key]):
    """This node as a giver. `pieces` tells what it has of an object, `pace` how long a piece usually takes to it."""

    def __init__(self, pieces: Callable[[Key], Pieces | None], pace: Pace, contacts: Contacts) -> None:
        self.contacts = contacts
        self.giving = 0
        self._pieces = pieces
        self._pace = pace

    def answer(self, wanted: Iterable[tuple[Key, Wanted]], now: float) -> Gift[Key] | Full | Nothing:
        """What one gets that wants these, the object that it needs most in front. `end` is to be called for a gift."""
        if self.giving >= GIVES:
            return Full()
        best: tuple[int, int] | None = None
        found: tuple[Key, Pieces, Wanted] | None = None
        for key, lacked in wanted:
            if pieces := self._pieces(key):
                choice = pieces.choose(lacked, self._can_pass_on(pieces, lacked, now))
                is_urgent = choice is not None and lacked.urgent and choice[1] == lacked.first
                if choice and (best is None or choice[0] < best[0] or is_urgent):
                    best, found = choice, (key, pieces, lacked)
                if is_urgent:
                    break
        if best is None or found is None:
            return Nothing()
        (times, piece), (key, pieces, lacked) = best, found
        pieces.gave(piece, times)
        self._note_places(1)
        return Gift(key, piece, lacked.begun.get(piece, 0))

    def end(self, gift: Gift[Key], *, arrived: bool) -> None:
        """A gift is over; whether all of it arrived."""
        self._note_places(-1)
        if not arrived and (pieces := self._pieces(gift.object)):
            pieces.take_back(gift.piece)

    def _note_places(self, taken: int) -> None:
        self.giving += taken
        assert 0 <= self.giving <= GIVES
        self.contacts.gives_more = self.giving < GIVES

    def _can_pass_on(self, pieces: Pieces, wanted: Wanted, now: float) -> int:
        """The pieces that are still coming, of which there is more here than at the one that wants them."""
        return sum(
            1 << piece
            for piece, arrival in pieces.coming.items()
            if arrival.have > wanted.begun.get(piece, 0)
            and (self._on_track(arrival, now) or (wanted.urgent and piece == wanted.first))
        )

    def _on_track(self, arrival: Arrival, now: float) -> bool:
        usual_s = self._pace.seconds(arrival.size)
        return usual_s is None or (now - arrival.began_at) * arrival.size <= ON_TRACK * usual_s * (
            arrival.have - arrival.had
        )
