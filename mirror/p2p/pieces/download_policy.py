"""Which member a node asks for pieces, when it asks, and how long a piece may take."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import random
    from collections.abc import Hashable, Iterable, Mapping, Sequence

    from mirror.core.content.piece_state import Arrival, Pieces, Wanted

DOWNLOADS_MAX: Final = 6
"""How many pieces a node downloads at a time. More make a rollout a little faster, and cost more CPU."""
CONTACTS_MAX: Final = 32
OFFER_S: Final = 0.5
"""How long an offer is valid. After that, another node has taken the slot."""
PAUSE_S: Final = 0.032
"""The pause after a response without a piece. It doubles with each further one."""
PAUSE_S_MAX: Final = 0.064
IDLE_PART: Final = 1 / 4
IDLE_PAUSE_S_MAX: Final = 1.0
"""The pause may grow to this part of the time since a piece last began, up to this limit. On slow links the nodes wait
for seconds, and their requests would take the CPU from the few that have pieces."""
LAGGING_PAUSE: Final = 1 / 20
LAGGING_LATE: Final = 1 / 5
"""A node that is short of CPU adds these parts of its allowance to the pause, and to the wait for a response."""
LATE_S: Final = 0.05
LATE_S_MAX: Final = 0.25
LATE: Final = 3.0
"""A node sends one request at a time, because two uploaders would pick the same piece. It stops waiting for a response
after this many times the usual delay, within the bounds above: on full links all responses are slow."""
OVERDUE: Final = 3.0
"""A piece that takes this many times as long as usual continues from another member, at the same offset."""
UNKNOWN_S: Final = 1.0
"""When to check a piece again while there is no usual time yet."""
URGENT_S: Final = 3.0
URGENT_S_MAX: Final = 10.0
"""The piece that a runtime waits for is urgent once it would be overdue, within these bounds. An uploader may have
counted it as sent although it never arrived, and would then pick it last."""
PACE_WEIGHT: Final = 1 / 8


class Contacts:
    """The other members that this node knows to take part.

    A request shows which pieces its sender has. If the sender has a free upload slot, the request is also an *offer*.
    Without offers, a small image takes 34 simulated nodes up to 15 % longer.
    """

    def __init__(self, me: str, rng: random.Random) -> None:
        self.has_free_slot = True
        """Whether this node makes offers."""
        self._me = me
        self._rng = rng
        self._names: list[str] = []
        self._offers: dict[str, tuple[float, Mapping[Hashable, int]]] = {}

    def hear(self, names: Iterable[str]) -> None:
        """Add members. Once the list is full, each replaces a random one."""
        for name in names:
            if name == self._me or name in self._names:
                continue
            if len(self._names) < CONTACTS_MAX:
                self._names.append(name)
            else:
                self._names[self._rng.randrange(CONTACTS_MAX)] = name

    def offer(self, name: str, had: Mapping[Hashable, int], now: float) -> None:
        """Record that a member offers these pieces of each blob."""
        self._offers.pop(name, None)
        self._offers[name] = now, had
        if len(self._offers) > CONTACTS_MAX:
            del self._offers[next(iter(self._offers))]

    def accept(self, wanted: Iterable[tuple[Hashable, Wanted]], now: float) -> str | None:
        """Use up the newest valid offer of a wanted piece, and return its member."""
        for name, (at, had) in reversed(self._offers.items()):
            if now - at <= OFFER_S and any(had.get(key, 0) & lacked.bits << lacked.first for key, lacked in wanted):
                del self._offers[name]
                return name
        return None

    def lose(self, name: str) -> None:
        """Forget a member."""
        self._offers.pop(name, None)
        if name in self._names:
            self._names.remove(name)

    def some(self, count: int, besides: str = "") -> list[str]:
        """Up to `count` random members."""
        names = self._rng.sample(self._names, min(count + 1, len(self._names)))
        return [name for name in names if name != besides][:count]


class Pace:
    """The rate at which a piece arrives at this node: a moving average, weighted by bytes."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Start again, because the next rollout may be much slower."""
        self._bytes = self._seconds = 0.0

    def note(self, size: float, seconds: float) -> None:
        """Record that `size` bytes of a piece took `seconds`."""
        self._bytes += size - self._bytes * PACE_WEIGHT
        self._seconds += seconds - self._seconds * PACE_WEIGHT

    def seconds(self, size: int) -> float | None:
        """How long `size` bytes usually take; None before the first piece."""
        return size * self._seconds / self._bytes if self._bytes else None

    def overdue_at(self, arrival: Arrival, now: float) -> float:
        """When to check a piece again. It is overdue if that is not after `now`.

        A nearly complete piece gets more time, because all nodes that read it from here would have to find it again.
        """
        usual_s = self.seconds(arrival.size)
        if usual_s is None:
            return now + UNKNOWN_S
        is_nearly_there = arrival.have - arrival.had >= OVERDUE * (arrival.size - arrival.have)
        return arrival.began_at + (OVERDUE + is_nearly_there) * usual_s

    def wanted(self, pieces: Pieces, now: float) -> Wanted:
        """The pieces of a blob to ask for now."""
        patience_s = min(max(OVERDUE * (self.seconds(pieces.piece_bytes) or 0.0), URGENT_S), URGENT_S_MAX)
        return pieces.wanted(urgent=pieces.stalled_s(now) > patience_s)


class Downloader:
    """Picks the member to ask next."""

    def __init__(self, contacts: Contacts) -> None:
        self.contacts = contacts
        self.allowance_s = 0.0
        """The extra time for this node's own lag; see `mirror.p2p.peers.health`."""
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
        """Record the delay of a response."""
        self._answer_s += (seconds - self._answer_s) * PACE_WEIGHT

    def ask_first(self, names: Iterable[str]) -> None:
        """Ask these members once before all others. One that reads a stream learns from it to switch to pieces."""
        self._first += names

    def whom(self, now: float, wanted: Sequence[tuple[Hashable, Wanted]] = ()) -> str | float:
        """The member to ask now, or the time to call again."""
        if preferred := self._first or self._served:
            return preferred.pop()
        if now < self._next_at:
            return self._next_at
        return self.contacts.accept(wanted, now) or next(iter(self.contacts.some(1)), now + PAUSE_S_MAX)

    def began(self) -> None:
        """A piece started to arrive."""
        self._pause_s, self._refused_since = PAUSE_S, None

    def got(self, name: str) -> None:
        """A member sent a whole piece."""
        self._served.append(name)

    def refused(self, now: float, coming: int = 0, usual_s: float | None = None) -> None:
        """A member was full or had nothing, while `coming` pieces are arriving, which take `usual_s` each.

        The more are arriving, the less another one is worth. A small rollout never fills all slots.
        """
        if self._refused_since is None:
            self._refused_since = now
        idle_s = min(IDLE_PART * (now - self._refused_since), IDLE_PAUSE_S_MAX)
        self._next_at = now + self._pause_s + LAGGING_PAUSE * self.allowance_s
        self._pause_s = min(2 * self._pause_s, max(PAUSE_S_MAX, idle_s, (usual_s or 0.0) * coming / DOWNLOADS_MAX))

    def lost(self, name: str) -> None:
        """A member does not answer."""
        self.contacts.lose(name)
        self._served = deque((other for other in self._served if other != name), DOWNLOADS_MAX)
