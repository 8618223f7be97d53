"""Tracks the set versions that are known to exist but have not arrived, and decides whom to pull them from.

Such a missing version is a *gap*. A member *reveals* a gap by sending a head that is ahead of this replica, or a delta
that this replica cannot apply. A gap is closed as follows:

- The missing delta is usually in transit, so the first pull is delayed briefly.
- The first pull goes to the member that revealed the gap, because that member has the data. Retries go to the owner.
- A member that already serves too many others replies `Busy`. Another member that revealed the gap is then asked, so a
  large set spreads through the replicas that already have it.
- After `PULLS_MAX` pulls the gap is left to anti-entropy. A `Busy` restarts the count.

The delta that reveals a gap is not kept, because the response to the pull contains it again. Pulling is as fast
and as cheap as buffering, even on networks that reorder or lose messages.

Invariant: every gap is in the set of a known member.
"""

from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import random
    from collections.abc import Container

    from gossip.state.epoch import Epoch
    from gossip.state.or_set import ORSet
    from gossip.wire.messages import Standing

PULL_DELAY_S: Final = 0.02
"""The time that a missing delta gets to arrive before it is pulled. Jitter makes it up to twice as long."""
PULL_RETRY_S: Final = 1.0
"""The time after which a pull is repeated if the gap is still open."""
PULLS_MAX: Final = 3
"""The number of pulls after which a gap is left to anti-entropy."""
OTHERS_MAX: Final = 8
"""The maximum number of alternative sources that are remembered for one gap."""
WHOLE_RETRY_S: Final = 0.1
"""How long the pull of a whole set is postponed each time that another transfer is still arriving."""


@dataclass(slots=True)
class _Gap:
    """A missing version of one owner's set.

    - `epoch`, `version`: the newest version of the set that is known to exist.
    - `source`: the member to pull from first, which revealed the gap.
    - `due`: the time of the next pull.
    - `since`: when the gap was found.
    - `whole`: whether a snapshot is needed, because the delta is too long to apply at once.
    - `pulls`: the number of pulls that count towards `PULLS_MAX`. At 0 the next pull goes to `source`, otherwise to the
      owner.
    - `asked`: the member whose response is awaited. It is "" before the first pull, and after a `Busy`.
    - `others`: further members that revealed the gap.
    """

    epoch: Epoch
    version: int
    source: str
    due: float
    since: float
    whole: bool
    pulls: int = 0
    asked: str = ""
    others: dict[str, None] = field(default_factory=dict)


class Gaps:
    """The missing versions of one replica."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._gaps: dict[str, _Gap] = {}

    def want(self, owner: str, epoch: Epoch, version: int, source: str, now: float, *, whole: bool = False) -> None:
        """Record that the member `source` has a version of an owner's set that this replica lacks.

        If `whole` is true, a snapshot is pulled instead of a delta.
        """
        gap = self._gaps.get(owner)
        if gap is None:
            self._gaps[owner] = _Gap(epoch, version, source, now + self.delay_s(), now, whole)
            return
        if whole:
            gap.whole = True
        if (epoch, version) >= (gap.epoch, gap.version):
            gap.epoch = epoch
            gap.version = version
            if source not in (gap.source, gap.asked) and len(gap.others) < OTHERS_MAX:
                gap.others[source] = None
            # The last pull got a `Busy`, and no other member was left to ask. Ask `source` soon, instead of waiting for
            # the retry.
            if gap.pulls and not gap.asked:
                self._ask_another(gap, now)

    def refused(self, by: str, now: float) -> None:
        """Handle a `Busy`, with which the member `by` declines a pull because it already serves too many others.

        Each gap that was pulled from `by` goes to another member that revealed it, or else to the owner at the next
        retry.
        """
        for gap in self._gaps.values():
            if gap.asked == by:
                gap.asked = ""
                # Restart the count at 1 rather than 0, so that the retry goes to the owner and not to the busy member
                # again.
                gap.pulls = 1
                self._ask_another(gap, now)

    def forget(self, owner: str) -> None:
        """Drop the gap in an owner's set."""
        self._gaps.pop(owner, None)

    def due(
        self, held: ORSet, members: Container[str], now: float, *, receiving: bool = False
    ) -> dict[str, list[Standing]]:
        """Return the pulls to send now, and drop the gaps that are filled or were pulled too often.

        The result maps each member to the sets to pull from it. Each set is given as its owner, with the epoch and
        version that this replica has. Version 0 asks for the whole set.

        `held` is this replica's OR-set, and `members` has the names of the known members. `receiving` is true while a
        *transfer*, a response in several messages, is arriving. Pulls of whole sets then wait, because only one
        transfer runs at a time, and the running one may contain those sets.
        """
        asked: dict[str, list[Standing]] = {}
        for owner, gap in list(self._gaps.items()):
            if gap.due > now:
                continue
            epoch, version = held.at(owner)
            if (epoch, version) >= (gap.epoch, gap.version) or gap.pulls == PULLS_MAX:
                del self._gaps[owner]
                continue
            if receiving and (gap.whole or epoch != gap.epoch):
                gap.due = now + WHOLE_RETRY_S
                continue
            source = gap.source if gap.pulls == 0 and gap.source in members else owner
            gap.pulls += 1
            gap.asked = source
            gap.due = now + PULL_RETRY_S
            asked.setdefault(source, []).append((owner, epoch, 0 if gap.whole else version))
        return asked

    def behind(self, now: float) -> tuple[int, float]:
        """Return the number of sets with a gap, and the age of the oldest gap in seconds.

        A gap that has been filled counts until `due` drops it.
        """
        return len(self._gaps), max((now - gap.since for gap in self._gaps.values()), default=0.0)

    def delay_s(self) -> float:
        """Return a randomized time to wait for a message that may still be in transit."""
        return PULL_DELAY_S * self._rng.uniform(1, 2)

    def _ask_another(self, want: _Gap, now: float) -> None:
        if want.others:
            want.source = next(iter(want.others))
            want.pulls = 0
            del want.others[want.source]
            want.due = min(want.due, now + self.delay_s())

    @property
    def deadline(self) -> float:
        """The time of the next pull, or infinity if there are no gaps."""
        return min(gap.due for gap in self._gaps.values()) if self._gaps else inf

    def check(self, members: Container[str]) -> None:
        """Assert that every gap belongs to a known member."""
        assert all(owner in members for owner in self._gaps)
