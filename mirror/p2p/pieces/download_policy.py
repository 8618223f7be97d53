"""Decides which member a node asks for pieces, when it asks, and how long a piece may take.

A node does not ask for a particular piece. It sends the set of pieces that it wants to one *participant*, a member that
takes part in the same exchange. That member picks a piece and sends it, or *refuses* by responding without one. After a
refusal the node pauses before its next request.

Three words describe delays:

- A response is *late* if it takes too long to begin. Another member is then asked as well.
- A piece is *overdue* if it takes too long to arrive. Another member then sends the rest of it.
- A piece is *urgent* if the runtime has waited too long for it. An uploader then picks it before all others.

The *allowance* is the time that an agent adds to its deadlines while its own event loop lags
(`mirror.p2p.peers.health`).
"""

from collections import deque
from typing import TYPE_CHECKING, Final

from cachetools import FIFOCache

if TYPE_CHECKING:
    import random
    from collections.abc import Hashable, Iterable, Mapping, Sequence

    from mirror.core.content.piece_state import Arrival, Pieces, Wanted

DOWNLOADS_MAX: Final = 6
"""How many pieces a node downloads at a time. More make a rollout a little faster, and cost more CPU."""
CONTACTS_MAX: Final = 32
"""The maximum number of participants that a node remembers. The same limit applies to their offers (`Contacts`)."""
OFFER_S: Final = 0.5
"""How long an offer (see `Contacts`) is valid. After that, another node has probably taken the free upload slot."""
PAUSE_S: Final = 0.032
"""The first pause before the next request, after a response without a piece. It doubles with each such response."""
PAUSE_S_MAX: Final = 0.064
"""The usual upper limit for the pause. `Downloader.refused` raises the limit when more requests would not help."""
IDLE_PART: Final = 1 / 4
"""While all requests are refused, the pause may grow to this fraction of the time since the first refusal.

On slow links the nodes wait for seconds, and frequent requests would use up the CPU of the few nodes that have pieces.
"""
IDLE_PAUSE_S_MAX: Final = 1.0
"""The upper limit for the pause that `IDLE_PART` allows."""
LAGGING_PAUSE: Final = 1 / 20
"""The fraction of the allowance that is added to the pause."""
LAGGING_LATE: Final = 1 / 5
"""The fraction of the allowance that is added to the wait for a response."""
LATE_S: Final = 0.05
"""The shortest wait for a response before another member is asked as well."""
LATE_S_MAX: Final = 0.25
"""The longest wait for a response before another member is asked as well, not counting the allowance."""
LATE: Final = 3.0
"""A response is late after this multiple of the usual response time, within `LATE_S` and `LATE_S_MAX`.

A node sends its next request only when the previous one is answered or late, because two uploaders would pick the same
piece. The limit is relative because all responses are slow on saturated links.
"""
OVERDUE: Final = 3.0
"""A piece is overdue after this multiple of its usual download time. Another member then sends the rest of it."""
UNKNOWN_S: Final = 1.0
"""The interval between checks for an overdue piece while no download time has been measured yet."""
URGENT_S: Final = 3.0
"""The shortest time that a runtime waits for a piece before the piece is marked as urgent."""
URGENT_S_MAX: Final = 10.0
"""The longest time that a runtime waits for a piece before the piece is marked as urgent.

Between the two limits, a piece becomes urgent when it would be overdue. The mark is needed because an uploader may have
counted the piece as sent although it never arrived, and would then pick it last.
"""
PACE_WEIGHT: Final = 1 / 8
"""The weight of the newest measurement in the moving averages of download rate and response time."""


class Contacts:
    """The other participants in the exchange that this node knows, and their offers.

    A request shows which pieces its sender has. If the sender has a free upload slot, the request is also an *offer* to
    upload those pieces. Without offers, 34 simulated nodes take up to 15 % longer to pull a small image.
    """

    def __init__(self, me: str, rng: random.Random) -> None:
        self.has_free_slot = True
        """Whether this node has a free upload slot, which makes its requests offers."""
        self._me = me
        self._rng = rng
        self._names: list[str] = []
        self._offers: FIFOCache[str, tuple[float, Mapping[Hashable, int]]] = FIFOCache(CONTACTS_MAX)

    def hear(self, names: Iterable[str]) -> None:
        """Add these members. Once the list is full, each new member replaces a random one."""
        for name in names:
            if name == self._me or name in self._names:
                continue
            if len(self._names) < CONTACTS_MAX:
                self._names.append(name)
            else:
                self._names[self._rng.randrange(CONTACTS_MAX)] = name

    def offer(self, name: str, had: Mapping[Hashable, int], now: float) -> None:
        """Record a member's offer. `had` maps each blob to a bit mask of the pieces that the member has."""
        self._offers.pop(name, None)
        self._offers[name] = now, had

    def accept(self, wanted: Iterable[tuple[Hashable, Wanted]], now: float) -> str | None:
        """Remove the newest valid offer that includes a wanted piece, and return the member that made it, or None."""
        for name, (at, had) in reversed(list(self._offers.items())):
            if now - at <= OFFER_S and any(had.get(key, 0) & lacked.bits << lacked.first for key, lacked in wanted):
                del self._offers[name]
                return name
        return None

    def lose(self, name: str) -> None:
        """Forget a member."""
        self._offers.pop(name, None)
        if name in self._names:
            self._names.remove(name)

    def clear(self) -> None:
        """Forget all members."""
        self._offers.clear()
        self._names.clear()

    def some(self, count: int, besides: str = "") -> list[str]:
        """Return up to `count` random members, leaving out the member `besides`."""
        names = self._rng.sample(self._names, min(count + 1, len(self._names)))
        return [name for name in names if name != besides][:count]


class PieceRate:
    """The rate at which a piece arrives at this node: a moving average, weighted by bytes."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Discard the measurements, because the next rollout may be much slower."""
        self._bytes = self._seconds = 0.0

    def note(self, size: float, seconds: float) -> None:
        """Record that `size` bytes of a piece took `seconds`."""
        self._bytes += size - self._bytes * PACE_WEIGHT
        self._seconds += seconds - self._seconds * PACE_WEIGHT

    def seconds(self, size: int) -> float | None:
        """How long `size` bytes usually take; None before the first piece."""
        return size * self._seconds / self._bytes if self._bytes else None

    def overdue_at(self, arrival: Arrival, now: float) -> float:
        """Return the time at which an arriving piece becomes overdue, or at which to check it again.

        A nearly complete piece gets its usual download time once more. Abandoning it would also interrupt all nodes to
        which this node forwards it.
        """
        usual_s = self.seconds(arrival.size)
        if usual_s is None:
            return now + UNKNOWN_S
        # This response has delivered at least `OVERDUE` times the number of bytes that are still missing.
        is_nearly_complete = arrival.have - arrival.had >= OVERDUE * (arrival.size - arrival.have)
        factor = OVERDUE + 1 if is_nearly_complete else OVERDUE
        return arrival.began_at + factor * usual_s

    def wanted(self, pieces: Pieces, now: float) -> Wanted:
        """Return the pieces of a blob to request now. The first is urgent if the runtime has waited too long for it."""
        urgent_after_s = min(max(OVERDUE * (self.seconds(pieces.piece_bytes) or 0.0), URGENT_S), URGENT_S_MAX)
        return pieces.wanted(urgent=pieces.stalled_s(now) > urgent_after_s)


class Downloader:
    """Picks the member to ask next."""

    def __init__(self, contacts: Contacts) -> None:
        self.contacts = contacts
        self.allowance_s = 0.0
        """The time that this node adds to its deadlines because its event loop lags."""
        self._first: list[str] = []
        self._served: deque[str] = deque(maxlen=DOWNLOADS_MAX)  # each has just sent a piece, so it has a free slot
        self._pause_s = PAUSE_S
        self._next_at = 0.0
        self._answer_s = 0.0
        self._refused_since: float | None = None

    @property
    def late_s(self) -> float:
        """How long to wait for a response before another member is asked as well."""
        return min(max(LATE_S, LATE * self._answer_s), LATE_S_MAX) + LAGGING_LATE * self.allowance_s

    def answered(self, seconds: float) -> None:
        """Record that a response came after `seconds`."""
        self._answer_s += (seconds - self._answer_s) * PACE_WEIGHT

    def ask_first(self, names: Iterable[str]) -> None:
        """Ask each of these members once, before all others.

        A member that is still streaming the blob learns from such a request that it should switch to pieces.
        """
        self._first += names

    def whom(self, now: float, wanted: Sequence[tuple[Hashable, Wanted]] = ()) -> str | float:
        """Return the name of the member to ask now, or else the time at which to call this method again.

        The first of these that exists is asked:

        1. A member from `ask_first`.
        2. A member that has just sent a piece.
        3. Once the pause is over, a member that offered one of the `wanted` pieces.
        4. Once the pause is over, a random participant.
        """
        if preferred := self._first or self._served:
            return preferred.pop()
        if now < self._next_at:
            return self._next_at
        return self.contacts.accept(wanted, now) or next(iter(self.contacts.some(1)), now + PAUSE_S_MAX)

    def began(self) -> None:
        """Record that a piece started to arrive, which resets the pause."""
        self._pause_s = PAUSE_S
        self._refused_since = None

    def got(self, name: str) -> None:
        """Record that a member sent a whole piece. It now has a free upload slot, so it is asked again."""
        self._served.append(name)

    def refused(self, now: float, coming: int = 0, usual_s: float | None = None) -> None:
        """Record a response without a piece, and pause before the next request.

        The pause doubles with each refusal, up to `PAUSE_S_MAX`. That limit is higher in two cases:

        - Requests have been refused for a long time (`IDLE_PART`).
        - Pieces are arriving, so one more download gains little. `coming` is their number, and each usually takes
          `usual_s`. A small rollout never reaches `DOWNLOADS_MAX`, and would otherwise keep asking at the highest rate.
        """
        if self._refused_since is None:
            self._refused_since = now
        idle_s = min(IDLE_PART * (now - self._refused_since), IDLE_PAUSE_S_MAX)
        self._next_at = now + self._pause_s + LAGGING_PAUSE * self.allowance_s
        self._pause_s = min(2 * self._pause_s, max(PAUSE_S_MAX, idle_s, (usual_s or 0.0) * coming / DOWNLOADS_MAX))

    def lost(self, name: str) -> None:
        """Forget a member that did not respond or cannot be used."""
        self.contacts.lose(name)
        self._served = deque((other for other in self._served if other != name), DOWNLOADS_MAX)
