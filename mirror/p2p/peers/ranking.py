"""Which holder to ask first. Pure.

Holders come first that are up, not suspected by gossip, not full and in this node's zone. Among equals, the less loaded
of two random ones wins, which spreads load almost as well as knowing every load (Mitzenmacher, "The power of two
choices in randomized load balancing", 2001). A holder's load is this node's downloads from it, plus the other uploads
that it reported recently.

A holder that is not up (`mirror.p2p.peers.health`) is asked last rather than never, because it may be the only one
left.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from mirror.core.errors import CorruptError
from mirror.p2p.cluster.members import Holder
from mirror.p2p.peers.headers import SLOTS
from mirror.p2p.peers.health import TIMING, Health, Verdict

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Iterator, Sequence

    from mirror.core.errors import UnavailableError
    from mirror.p2p.peers.download import AskUploader
    from mirror.p2p.peers.headers import Load

AVOID_S: Final = TIMING.avoid_s
AVOID_CORRUPT_S: Final = TIMING.avoid_corrupt_s
"""The defaults, under their released names."""
LOAD_FRESH_S: Final = 5.0
"""How long a peer's report of its load applies. A layer of 100 MB takes about a second."""
SWEEP_S: Final = 60.0
"""How often old reports are dropped. Where nodes come and go, names are not used again."""


@dataclass(slots=True)
class Search:
    """One search for a holder, in one `zone` or (None) in any, for a client that has already waited for `waited_s`.

    The search records the peers that broke off or did not answer (`lost`), have nothing for this node (`absent`), or
    have nothing yet (`barren`). It ends at a peer that serves the blob only `in_pieces`. `ask_uploader` lets the
    download's watcher ask the peer whether it is too slow. `progress` and `referred` are what the coordinator said
    (`mirror.p2p.coordination.messages.Follow`).
    """

    zone: str | None = None
    waited_s: float = 0.0
    lost: set[str] = field(default_factory=set)
    absent: set[str] = field(default_factory=set)
    barren: set[str] = field(default_factory=set)
    in_pieces: Holder | None = None
    ask_uploader: AskUploader | None = field(default=None, compare=False)
    progress: bool = False
    referred: bool = False


@dataclass(frozen=True, slots=True)
class Opinion:
    """What decides a holder's rank. `load` is the share of its upload slots that is in use, and can exceed 1."""

    near: bool
    avoided_s: float
    avoided_because: str
    load: float


@dataclass(frozen=True, slots=True)
class _Report:
    others: int
    slots: int
    at: float


class PeerRanking:
    """Ranks holders by their health and load. `zone` is this node's."""

    def __init__(self, zone: str, rng: random.Random, clock: Callable[[], float], health: Health | None = None) -> None:
        self.health = health or Health()
        self._zone = zone
        self._rng = rng
        self._clock = clock
        self._busy: Counter[str] = Counter()
        self._reports: dict[str, _Report] = {}
        self._swept_at = clock()

    def begin(self, holder: Holder) -> None:
        """A download from the holder starts."""
        self._busy[holder.target.name] += 1

    def end(self, holder: Holder) -> None:
        """A download from the holder has ended, with or without success."""
        self._busy[holder.target.name] -= 1
        if not self._busy[holder.target.name]:
            del self._busy[holder.target.name]

    def hear(self, holder: Holder, load: Load) -> None:
        """The holder reported its load, in a response whose own download has not begun yet."""
        others = max(0, load.uploads - self._busy[holder.target.name])
        self._reports[holder.target.name] = _Report(others, load.slots, self._clock())
        self._sweep()

    def fail(self, holder: Holder, error: UnavailableError) -> None:
        """A request to the holder failed."""
        self.health.download_failed(
            holder.target.name, str(error), self._clock(), corrupt=isinstance(error, CorruptError)
        )
        self._sweep()

    def opinion(self, holder: Holder) -> Opinion:
        """The reasons for a holder's rank, for display."""
        now = self._clock()
        avoided_s, because = self.health.avoided(holder.target.name, now)
        return Opinion(holder.zone == self._zone, avoided_s, because, self._load(holder, now))

    def ranked(self, holders: Sequence[Holder]) -> Iterator[Holder]:
        """The holders in the order in which to ask them."""
        now = self._clock()
        groups: dict[tuple[bool, bool, bool, bool], list[Holder]] = {}
        for holder in holders:
            avoided = self.health.verdict(holder.target.name, now) is not Verdict.UP
            full = self._load(holder, now) >= 1
            groups.setdefault((avoided, holder.suspect, full, holder.zone != self._zone), []).append(holder)
        for _, group in sorted(groups.items()):
            while group:
                pair = self._rng.sample(group, min(2, len(group)))
                choice = min(pair, key=lambda holder: self._load(holder, now))
                group.remove(choice)
                yield choice

    def _sweep(self) -> None:
        now = self._clock()
        if now - self._swept_at < SWEEP_S:
            return
        self._swept_at = now
        self._reports = {
            name: report
            for name, report in self._reports.items()
            if name in self._busy or now - report.at <= LOAD_FRESH_S
        }

    def _load(self, holder: Holder, now: float) -> float:
        """The share of the holder's upload slots that is known to be in use."""
        busy = self._busy[holder.target.name]
        report = self._reports.get(holder.target.name)
        if report is None or now - report.at > LOAD_FRESH_S:
            return busy / (report.slots if report else SLOTS)
        return (report.others + busy) / report.slots
