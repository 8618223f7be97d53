"""Whom a node asks for pieces, when, and how long one of them may take."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import random
    from collections.abc import Hashable, Iterable, Mapping, Sequence

    from mirror.swarm.pieces import Arrival, Pieces, Wanted

TAKES: Final = 6
"""How many pieces are on their way to a node at a time. More make a roll-out a little faster, and cost more."""
CONTACTS_MAX: Final = 32
"""How many members a node remembers that take part."""
OFFER_S: Final = 0.5
"""So long a member that would give pieces is asked before others. By then somebody else takes them."""
PAUSE_S: Final = 0.032
"""After an answer without a piece a node waits so long before it asks another, and twice as long each time."""
PAUSE_S_MAX: Final = 0.064
LATE_S: Final = 0.05
LATE_S_MAX: Final = 0.25
LATE: Final = 3.0
"""One question at a time, for two givers would choose the same piece; but one that takes so many times as long as usual
is not waited for, or `LATE_S` if that is longer, and none for more than `LATE_S_MAX`: where links are full, all answers
are slow."""
OVERDUE: Final = 3.0
"""A piece that takes so many times as long as usual goes on elsewhere, from the byte where it is."""
UNKNOWN_S: Final = 1.0
URGENT_S: Final = 3.0
URGENT_S_MAX: Final = 10.0
"""The piece that a runtime waits for is urgent once it would be overdue, within these bounds. A giver may have counted
it as given though it never arrived, and would offer it last."""
PACE_WEIGHT: Final = 1 / 8


class Contacts:
    """Members that take part, as far as this node heard of them; `me` is not one.

    Whoever asks for pieces says by it which ones it has, and whether it would give some now: that is an *offer*.
    """

    gives_more = True
    """Whether this node would."""

    def __init__(self, me: str, rng: random.Random) -> None:
        self._me = me
        self._rng = rng
        self._names: list[str] = []
        self._offers: dict[str, tuple[float, Mapping[Hashable, int]]] = {}

    def hear(self, names: Iterable[str]) -> None:
        """These take part; one that was heard of before makes room for each that is new."""
        for name in names:
            if name == self._me or name in self._names:
                continue
            if len(self._names) < CONTACTS_MAX:
                self._names.append(name)
            else:
                self._names[self._rng.randrange(CONTACTS_MAX)] = name

    def offer(self, name: str, had: Mapping[Hashable, int], now: float) -> None:
        """This one would give pieces now, of those that it had of each object."""
        self._offers.pop(name, None)
        self._offers[name] = now, had
        if len(self._offers) > CONTACTS_MAX:
            del self._offers[next(iter(self._offers))]

    def accept(self, wanted: Iterable[tuple[Hashable, Wanted]], now: float) -> str | None:
        """Whoever offered something of this last, and not too long ago."""
        for name, (at, had) in reversed(self._offers.items()):
            if now - at > OFFER_S:
                break
            if any(had.get(key, 0) & lacked.bits << lacked.first for key, lacked in wanted):
                del self._offers[name]
                return name
        return None

    def lose(self, name: str) -> None:
        """This one broke off, or does not answer."""
        self._offers.pop(name, None)
        if name in self._names:
            self._names.remove(name)

    def some(self, count: int, besides: str = "") -> list[str]:
        """So many of them at random, or fewer."""
        names = self._rng.sample(self._names, min(count + 1, len(self._names)))
        return [name for name in names if name != besides][:count]


class Pace:
    """How fast pieces come to this node: a mean of all bytes, in which the last pieces count most."""

    def __init__(self) -> None:
        self._bytes = 0.0
        self._seconds = 0.0

    def note(self, size: float, seconds: float) -> None:
        """So many bytes of a piece came, in so long."""
        self._bytes += size - self._bytes * PACE_WEIGHT
        self._seconds += seconds - self._seconds * PACE_WEIGHT

    def seconds(self, size: int) -> float | None:
        """How long so many bytes usually take; None when nothing came yet."""
        return size * self._seconds / self._bytes if self._bytes else None

    def overdue_at(self, arrival: Arrival, now: float) -> float:
        """When to look at a piece again. If that is not after `now`, it is to go on elsewhere.

        One that is nearly there stays: all who take it from here would have to look for it anew.
        """
        usual_s = self.seconds(arrival.size)
        if usual_s is None:
            return now + UNKNOWN_S
        is_nearly_there = arrival.have - arrival.had >= OVERDUE * (arrival.size - arrival.have)
        return arrival.began_at + (OVERDUE + is_nearly_there) * usual_s

    def wanted(self, pieces: Pieces, now: float) -> Wanted:
        """What to ask for of an object now."""
        patience_s = min(max(OVERDUE * (self.seconds(pieces.piece_bytes) or 0.0), URGENT_S), URGENT_S_MAX)
        return pieces.wanted(urgent=pieces.stalled_s(now) > patience_s)

    def forget(self) -> None:
        """The next roll-out may be much slower."""
        self._bytes = self._seconds = 0.0


class Taker:
    """Whom to ask next. A question that is under way holds back others until it is answered or late."""

    def __init__(self, contacts: Contacts) -> None:
        self.contacts = contacts
        self._gave: list[str] = []  # whoever gave a piece just now is asked for the next
        self._first: list[str] = []
        self._pause_s = PAUSE_S
        self._next_at = 0.0
        self._answer_s = 0.0

    @property
    def late_s(self) -> float:
        """How long to wait for an answer before another member is asked as well."""
        return min(max(LATE_S, LATE * self._answer_s), LATE_S_MAX)

    def answered(self, seconds: float) -> None:
        """An answer took so long."""
        self._answer_s += (seconds - self._answer_s) * PACE_WEIGHT

    def ask_first(self, names: Iterable[str]) -> None:
        """Ask these once before all others: they may get a stream, and learn by it that others want the same."""
        self._first += names

    def whom(self, now: float, wanted: Sequence[tuple[Hashable, Wanted]] = ()) -> str | float:
        """The member to ask now for some of this, or when to look again."""
        if self._first:
            return self._first.pop()
        if now < self._next_at and not self._gave:
            return self._next_at
        if self._gave:
            return self._gave.pop()
        return self.contacts.accept(wanted, now) or next(iter(self.contacts.some(1)), now + PAUSE_S_MAX)

    def began(self) -> None:
        """A piece was promised."""
        self._pause_s = PAUSE_S

    def got(self, name: str) -> None:
        """This one gave a piece to its end."""
        self._gave.append(name)
        del self._gave[:-TAKES]

    def refused(self, now: float, coming: int = 0, usual_s: float | None = None) -> None:
        """One was full or had nothing, while so many pieces come, each of which usually takes so long.

        The more come the less another one is worth: in a small herd there are never as many as there could be.
        """
        self._next_at = now + self._pause_s
        self._pause_s = min(2 * self._pause_s, max(PAUSE_S_MAX, (usual_s or 0.0) * coming / TAKES))

    def lost(self, name: str) -> None:
        """This one broke off, or does not answer."""
        self.contacts.lose(name)
        self._gave = [other for other in self._gave if other != name]
