"""Moves images from this node to emptier ones, so that the cluster's capacity grows with its nodes.

A push needs space on the node that receives it, and clients tend to use the same node every time. Without moves, that
node would fill up and refuse pushes while other nodes still have space.

`mirror.push.placement` computes which nodes are *chosen* to hold an image. The *target* of a move is the node that it
would choose instead of this one. The image has to fit there.

- An image that a client has just pushed to this node moves if the target is at least `MARGIN_PERCENT` less full than
  this node. That frees space for the next push.
- Any other image moves only if that also holds with the image added to the target, so that none moves back and forth.

One image moves at a time, and this node drops its copy only when the target's copy is complete.

A lasting node moves images only when it is too full to take them back (`mirror.push.lasting`). One lasting holder of an
image does not move it at all, except to free the space of a push that it has just received.

A lasting node is therefore fuller than the others, so its images also *make way* when a push does not fit. They do so
only during a push or a removal, because a repair is retried forever and could keep them moving.
"""

from __future__ import annotations

import asyncio
import heapq
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from mirror.push.catalog import Name, Record, Report, State
from mirror.push.lasting import LASTING_PERCENT_MAX
from mirror.push.placement import COPIES, LEVEL_PERCENT
from mirror.push.timing import Timing, monotonic

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from mirror.push.directory import Directory
    from mirror.push.placement import Placement
    from mirror.push.reports import Reports

MARGIN_PERCENT: Final = 5
"""How many percentage points emptier another node must be. A smaller difference is not worth a move."""
CANDIDATES_MAX: Final = 100
"""How many of its largest images a node considers for a move. The number is limited because computing an image's
placement takes one hash for each member.
"""
ROOM_S_MAX: Final = 300.0
"""How long the space that was freed for a push stays free if the push does not complete."""


class Balancer:
    """Reports how full this node is, and requests moves once it has used `LEVEL_PERCENT` of its space."""

    def __init__(
        self, reports: Reports, directory: Directory, timing: Timing, is_in_use: Callable[[Record], bool]
    ) -> None:
        self._reports = reports
        self._directory = directory
        self._timing = timing
        self._is_in_use = is_in_use
        self._requests = 0
        self._needs_room = False
        self._room_until = 0.0
        self._received: dict[Name, None] = {}
        self._changed = asyncio.Event()
        directory.watch(self._note_change)
        directory.blobs.make_room = self._make_room

    @contextmanager
    def receiving(self) -> Iterator[None]:
        """Mark a request of a client's push."""
        self._requests += 1
        try:
            yield
        finally:
            self._requests -= 1

    def holds_room(self) -> bool:
        """Whether images have recently made way, and no name that this node holds has changed since."""
        return monotonic() < self._room_until

    def received(self, name: Name) -> None:
        """Record that a client has pushed an image to this node."""
        self._received[name] = None
        self._changed.set()

    async def run(self) -> None:
        """Work until cancelled."""
        await self._reports.joined.wait()
        while True:
            self._changed.clear()
            await self._directory.blobs.measure()
            while record := self._next():
                with self._directory.blobs.moving():
                    has_moved = await self._move(record)
                if not has_moved:
                    await asyncio.sleep(self._timing.members_s)
                    break
            # A round takes longer with more records, so pause longer.
            await asyncio.sleep(self._timing.poll_s * len(self._directory.records) / 100)
            with suppress(TimeoutError):
                async with asyncio.timeout(self._timing.sweep_s):
                    await self._changed.wait()

    def _note_change(self, name: Name) -> None:
        if name in self._directory.records:  # usually an image has arrived and taken the room
            self._room_until = 0
        self._changed.set()

    async def _make_room(self) -> bool:
        catalog = self._reports.catalog
        if self._reports.me not in catalog.lasting:
            return False
        # A push through another node may need this one to confirm its offer.
        is_push = self._requests or any(map(catalog.offers, catalog.names()))
        if not (is_push and (self._needs_room or self._in_the_way())):
            return False
        self._needs_room, self._room_until = True, monotonic() + ROOM_S_MAX
        self._changed.set()
        await asyncio.sleep(self._timing.poll_s)
        return True

    def _in_the_way(self) -> Record | None:
        """Return the image that makes way next: the largest, and first those that another lasting node has.

        An image whose copies are still changing is worth waiting for, because it may be able to move afterwards.
        """
        me, placement = self._reports.me, self._reports.placement()
        if me not in placement.usage:
            return None

        def stays(record: Record) -> bool:
            # Several lasting nodes may get a push at once. The first one keeps an image that containers use, and an
            # image that all its holders could drop without waiting for a new copy.
            lasting = placement.lasting_holders(record)
            all_could_drop = len(lasting) == len(placement.keepers(record)) > COPIES
            return lasting[:1] == [me] and (all_could_drop or self._is_in_use(record))

        def order(record: Record) -> tuple[bool, int]:
            return len(placement.lasting_holders(record)) > 1, record.size

        movable = (each for each in self._directory.records.values() if each.digest and not stays(each))
        for record in heapq.nlargest(CANDIDATES_MAX, movable, key=order):
            if not _is_at_rest(record, placement) or self._should_move(record, placement, 100, makes_way=True):
                return record
        return None

    def _next(self) -> Record | None:
        """Publish this node's usage, and return the next image to move, or None."""
        usage = self._directory.usage()
        self._reports.publish_usage(usage)
        needs_room, self._needs_room = self._needs_room, False
        if needs_room and (record := self._in_the_way()):
            return record if _is_at_rest(record, self._reports.placement()) else None
        placement, held = self._reports.placement(), self._directory.records
        emptiest = min((each.percent for each in placement.usage.values()), default=100)
        if usage.percent < max(LEVEL_PERCENT, emptiest + MARGIN_PERCENT) or self._directory.files.problem:
            self._received.clear()
            return None
        while self._received:
            record = held.get(self._received.popitem()[0])
            if record is not None and self._should_move(record, placement, usage.percent, is_new=True):
                return record
        largest = heapq.nlargest(CANDIDATES_MAX, held.values(), key=lambda each: each.size)
        return next((each for each in largest if self._should_move(each, placement, usage.percent)), None)

    def _should_move(
        self, record: Record, placement: Placement, percent: int, *, is_new: bool = False, makes_way: bool = False
    ) -> bool:
        """Whether to move an image. `percent` is how full this node is. `is_new` means that it was just pushed."""
        me, holders, chosen = self._reports.me, placement.holders(record), placement.chosen(record)
        if not _is_at_rest(record, placement):
            return False

        def may_move(name: str) -> bool:
            is_full = placement.usage[name].percent >= LASTING_PERCENT_MAX + MARGIN_PERCENT
            is_first = [name] == placement.lasting_holders(record)[:1]
            return not placement.should_last_on(name, record) or (is_full and (is_new or not is_first))

        if me not in holders or not (makes_way or may_move(me)):
            return False
        successors, for_push = set(placement.chosen(record, moving=me)), is_new or makes_way
        if successors <= set(holders) - {me}:
            # A lasting node has a further copy. Only one holder may count on it, because this move takes no time.
            return for_push or me == max(filter(may_move, holders), key=lambda name: placement.usage[name].percent)
        # The target is the node that is chosen only if this one requests a move. There may be none.
        for name in successors - set(chosen):
            target = placement.usage[name]
            afterwards = target.percent + 100 * record.size / max(1, target.capacity)
            return afterwards < 100 and (target.percent if for_push else afterwards) + MARGIN_PERCENT <= percent
        return False

    async def _move(self, record: Record) -> bool:
        """Request a move, and wait until this node's copy is dropped.

        Returns False if a node declines the copy, if this node is chosen for the image after all, or after a timeout.
        """
        me, declined_before = self._reports.me, len(self._reports.catalog.copies(record).declined)
        self._reports.publish(record.name, "moves", [Report(State.MOVES, me, record)])
        deadline = monotonic() + self._timing.confirm_s + record.size / self._timing.confirm_bytes_per_s
        try:
            while self._directory.records.get(record.name) == record:
                placement = self._reports.placement()
                is_declined = len(placement.catalog.copies(record).declined) > declined_before
                if is_declined or me in placement.chosen(record) or monotonic() > deadline:
                    return False
                await asyncio.sleep(self._timing.poll_s)
            return True
        finally:
            self._reports.publish(record.name, "moves", [])


def _is_at_rest(record: Record, placement: Placement) -> bool:
    """Whether an image still has its name, is not moving, and has no spare copy.

    `mirror.push.placement` explains why a move would be unsafe with a spare copy.
    """
    chosen = placement.chosen(record)
    return (
        placement.catalog.find(record.name) == record
        and not placement.catalog.copies(record).moving
        and all(name in chosen or placement.should_last_on(name, record) for name in placement.holders(record))
    )
