"""Subclasses that keep the signatures of earlier releases. Only `gossip.released` refers to this module."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from gossip.protocol import anti_entropy, gaps, member_records, owner_sets
from gossip.simulated_network import Machine
from gossip.state import membership

if TYPE_CHECKING:
    from gossip.state.cell import Cell
    from gossip.state.membership import Claim
    from gossip.state.or_set import Delta


class Content(owner_sets.OwnerSets):
    """`OwnerSets` with the released argument `taught`, which once suppressed forwarding and is now ignored."""

    def apply(self, delta: Delta, source: str, now: float, *, taught: bool = False) -> None:
        """Merge a delta."""
        super().apply(delta, source, now)

    def install(self, owner: str, cell: Cell, source: str = "", now: float = 0.0, *, taught: bool = False) -> None:
        """Install a complete snapshot."""
        super().install(owner, cell)


class Encounters(member_records.MemberRecords):
    """`MemberRecords` with the released argument `taught`, which is now ignored."""

    def learn(
        self, claim: Claim, now: float, *, source: str = "", witnessed: bool = False, taught: bool = False
    ) -> None:
        """Merge a member's record."""
        super().learn(claim, now, source=source, witnessed=witnessed)


class Exchange(anti_entropy.AntiEntropy):
    """Makes the `soon` argument of `tick` optional."""

    def tick(self, now: float, soon: float | None = None) -> None:
        """Start the anti-entropy rounds that are due."""
        super().tick(now, now if soon is None else soon)


class Gaps(gaps.Gaps):
    """`Gaps` with the released methods for buffering out-of-order deltas. They keep nothing: such deltas are pulled."""

    def keep(self, delta: Delta) -> None:
        """Drop the delta."""

    def release(self, owner: str) -> list[Delta]:
        """Return no deltas."""
        return []


class Host(Machine):
    """`Machine` with both of its released signatures.

    The sixth positional argument is taken as `saved` if it is a tuple, and as `replica` otherwise.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        if len(args) > 5 and not isinstance(args[5], tuple):
            names = "replica life listens_to timer_at stalled_until awaits arrived messages_in bytes_in bytes_out"
            kwargs |= dict(zip(names.split(), args[5:], strict=False))
            args = args[:5]
        super().__init__(*args, **kwargs)


class Membership(membership.Membership):
    """Adds the released method `ringed`."""

    def ringed(self, now: float) -> tuple[list[str], bool]:
        """Return the live members, which form the overlay, and a flag that is always False. `now` is ignored."""
        return self.live(), False
