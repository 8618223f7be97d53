"""Collects the updates for this replica's next publication: member records first, then heads, then deltas.

A *publication* is what a member sends to its subscribers at one time. A *delta* has the changes between two versions of
one owner's set of keys. A *head* has only the set's version, and tells subscribers that there is something to pull.

For each owner, a replica publishes one delta from the version it had to the version it has, however those changes
arrived. A duplicate changes nothing and is not forwarded, so updates never circulate.

In two cases the set's head is published instead of a delta:

- The delta is above `PUBLISHED_BYTES_MAX`, or the set has so many keys that it could be. Each replica that lacks the
  delta pulls it once.
- The set has moved to a new epoch, because its owner restarted. A replica that has the same keys from the previous
  epoch needs only the head.

In a full mesh every member subscribes to the owner, so deltas that came from the owner are usually not forwarded.
Otherwise eight members would send everything eight times. A member that is disconnected from the owner catches up
through `gossip.protocol.anti_entropy`.
"""

from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final

from gossip.state.or_set import BOTTOM, Interval
from gossip.wire.messages import (
    CLAIMS_PER_MESSAGE_MAX,
    DELTAS_PER_MESSAGE_MAX,
    HEADS_PER_MESSAGE_MAX,
    Deltas,
    Heads,
    Members,
)
from gossip.wire.payload import content_bytes

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from gossip.state.epoch import Epoch
    from gossip.state.membership import Claim
    from gossip.state.or_set import Delta, Head, ORSet

PUBLISHED_BYTES_MAX: Final = 8 * 1024
"""The largest delta published for one owner. Every neighbour forwards it, so each byte is received about ten times."""
BATCH_BYTES_MAX: Final = 64 * 1024
"""The maximum estimated size of the deltas in one published message."""
ELEMENTS_MAX: Final = 512
"""The number of keys above which a whole set is announced by a head, without first building its snapshot."""
AT_ONCE_MAX: Final = 128
"""The maximum number of records, and also of changed sets, in one publication. Preparing that many takes 1 to 2 ms. The
rest waits for the next publication.
"""
REST_SHARE: Final = 0.2
"""The share of `Config.coalesce_s` to wait after a publication that could not hold all pending updates."""


@dataclass(slots=True)
class _Change:
    """An unpublished change of one set.

    - `epoch`, `after`: the set's epoch and version before the change. The epoch is `BOTTOM` if the set was unknown.
    - `removals`: the sequence numbers of the elements removed since, or None if they are unknown.
    - `entered`: whether the set moved to `epoch` just before this change, and that move is unpublished too. The head is
      then published before the delta, so that other replicas can move to the epoch and apply the delta.

    At publication, the fields lead to one of three results, unless the delta is too large:

    - The set is still in `epoch`, and `removals` is known: an `Interval` with the changes since `after`.
    - The set has left `epoch`, which is not `BOTTOM`: only the head.
    - The set was unknown, or `removals` is None: the delta that `ORSet.diff` computes.
    """

    epoch: Epoch
    after: int
    removals: list[int] | None
    entered: bool = False


class Dissemination:
    """The updates of one replica since its last publication. `held` is the replica's copy of all owners' sets."""

    def __init__(self, held: ORSet) -> None:
        self._sets = held
        self._claims: dict[tuple[str, str], Claim] = {}
        self._changes: dict[str, _Change] = {}

    @property
    def pending(self) -> bool:
        """Whether there is anything to publish."""
        return bool(self._claims or self._changes)

    @property
    def has_claims(self) -> bool:
        """Whether any member records are pending."""
        return bool(self._claims)

    def has_change(self, owner: str) -> bool:
        """Return whether a change of an owner's set is pending."""
        return owner in self._changes

    def pause_s(self, coalesce_s: float) -> float:
        """Return the delay until the next publication. The delay is shorter if updates are still pending."""
        return coalesce_s * (REST_SHARE if self.pending else 1)

    def claim(self, claim: Claim) -> None:
        """Queue a new record. It replaces a queued record of the same member from the same accuser."""
        self._claims[claim.member.name, claim.accuser] = claim

    def change(
        self, owner: str, before: tuple[Epoch, int], delta: Delta | None = None, *, heard_by_all: bool = False
    ) -> None:
        """Queue a change of an owner's set for publication, or merge it into the change that is already queued.

        - `before` is the set's epoch and version before the change.
        - `delta` is the delta that was applied, or None if the set changed in another way.
        - `heard_by_all` means that all members get the delta from its owner. It is then forwarded only as part of a
          change that is already queued.
        """
        change = self._changes.get(owner)
        if change is None and heard_by_all:
            return
        # Only an `Interval` lists what it removes. After any other change, the removals are unknown (None).
        removals = delta.removals if isinstance(delta, Interval) else None
        if change is None:
            copied = None if removals is None else list(removals)
            self._changes[owner] = _Change(*before, copied)
        elif removals is None:
            change.removals = None
        elif change.epoch not in (before[0], BOTTOM):
            # The queued change moved the set to a new epoch, and this delta continues that epoch.
            self._changes[owner] = _Change(*before, list(removals), entered=True)
        elif change.removals is not None:
            change.removals.extend(removals)

    def forget(self, owner: str) -> None:
        """Drop the pending change of an owner's set."""
        self._changes.pop(owner, None)

    def take(self) -> Iterator[Members | Heads | Deltas]:
        """Yield the messages of the next publication, and remove their updates from the queue."""
        claims = _pop(self._claims)
        changes = _pop(self._changes)
        for some in _batches(claims, CLAIMS_PER_MESSAGE_MAX):
            yield Members(tuple(claim for _, claim in some))
        heads: list[Head] = []
        deltas: list[Delta] = []
        for owner, change in changes:
            if (change.epoch, change.after) < self._sets.at(owner):
                delta = self._delta(owner, change)
                if delta is None or change.entered:
                    heads.append(self._sets.head(owner))
                if delta is not None:
                    deltas.append(delta)
        for heads_now in _batches(heads, HEADS_PER_MESSAGE_MAX):
            yield Heads(tuple(heads_now))
        yield from _in_messages(deltas)

    def _delta(self, owner: str, change: _Change) -> Delta | None:
        """Return the delta to publish for a change, or None if it should only be announced by a head."""
        cell = self._sets.cells[owner]
        if change.epoch == cell.epoch and change.removals is not None:
            delta: Delta | None = self._sets.interval(owner, change.after, set(change.removals))
        elif change.epoch not in (cell.epoch, BOTTOM):
            return None  # the set has moved to a new epoch
        elif len(cell.sequences) > (ELEMENTS_MAX if change.after == 0 else PUBLISHED_BYTES_MAX):
            # The delta could be too large, so it is not even built. From version 0, it would carry every key.
            # Otherwise it may have to list the sequence number of every remaining key, in at least one byte each.
            return None
        else:
            delta = self._sets.diff(owner, change.epoch, change.after)
        assert delta is not None
        return delta if content_bytes(delta) <= PUBLISHED_BYTES_MAX else None


def _pop[Key, T](pending: dict[Key, T]) -> list[tuple[Key, T]]:
    """Remove and return the oldest `AT_ONCE_MAX` entries."""
    return [(key, pending.pop(key)) for key in list(islice(pending, AT_ONCE_MAX))]


def _batches[T](items: Sequence[T], most: int) -> Iterator[Sequence[T]]:
    for start in range(0, len(items), most):
        yield items[start : start + most]


def _in_messages(deltas: Iterable[Delta]) -> Iterator[Deltas]:
    batch: list[Delta] = []
    size = 0
    for delta in deltas:
        if batch and (size + content_bytes(delta) > BATCH_BYTES_MAX or len(batch) == DELTAS_PER_MESSAGE_MAX):
            yield Deltas(tuple(batch))
            batch = []
            size = 0
        batch.append(delta)
        size += content_bytes(delta)
    if batch:
        yield Deltas(tuple(batch))
