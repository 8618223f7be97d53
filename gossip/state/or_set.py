"""The replicated data type: a delta-state OR-set in which each element has a single writer.

An element is a pair (key, owner), and only its owner adds or removes it. The owner numbers its operations 1, 2, 3 and
so on, both additions and removals. The *version* of its set is the number of the last operation. An owner starts a new
*epoch* when it restarts, and numbers its operations from 1 again. An element's *dot* is (owner, epoch, the sequence
number of its addition).

A general OR-set has to remember which dots it has seen, to merge concurrent changes. With one writer, changes are never
concurrent: of two states of a set, the one with the higher `(epoch, version)` is simply the newer. So a *join*, or
merge, takes that state. There are no tombstones and no sets of seen dots, so nothing grows with history.

For each owner, a replica holds a *cell*: the result of the owner's operations from the first up to some version, with
none left out. It merges only deltas that continue this prefix (the causal delta-merging condition). For example, a cell
at version 5 can merge operations 4 to 8, but not 7 to 8. The latter reveals a gap, and the missing operations are
pulled. Replicas exchange four kinds of value, of which the first three are *deltas*:

- `Interval`: the additions and removals between two versions.
- `LiveSet`: the additions since a version, and the older dots that still exist. It is sent if the sender does not know
  what was removed, because a node logs only its own recent operations. It takes about one byte for each older dot.
- `Snapshot`: the full state of one owner, which replaces the cell.
- `Head`: a version and an audit hash, without elements.

The first operations of an epoch add the owner's initial keys in sorted order. These keys are called the *base*. A
replica that has the same keys from the previous epoch can therefore build the new cell from the head alone
(`ORSet.rebase`).

Invariants, asserted by `ORSet.check` or the simulation:

- I1: sequence numbers ascend and lie between 1 and the version, and the keys of a cell are distinct.
- I2: a cell is the result of an exact prefix of its owner's operations.
- I3: `(epoch, version)` never decreases, unless the cell is dropped.
- I4: the audit hash is that of the cell's keys.

Sources: Bieniusa et al., "An optimized conflict-free replicated set" (arXiv 1210.3368); Almeida, Shoker, Baquero,
"Delta state replicated data types" (arXiv 1603.01529).
"""

from bisect import bisect_right
from collections import deque
from dataclasses import dataclass
from enum import Enum
from itertools import chain, count, repeat
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from gossip.state.cell import CHANGED_MAX, KEY_BYTES_MAX, NUMBERED_KEYS, Cell, base_hash
from gossip.state.epoch import Addition, Epoch
from gossip.state.index import Index

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Sequence

KEYS_PER_OWNER_MAX: Final = 65_536
"""The maximum number of keys in one owner's set."""
OWNER_BYTES_MAX: Final = 16 * 1024 * 1024
"""The limit for the total size of one owner's keys."""
SEQUENCE_MAX: Final = 2**32 - 1
"""The highest sequence number in an epoch. Cells store sequence numbers in 32 bits."""
LOG_OPERATIONS_MAX: Final = 1024
"""The number of its own recent operations that a node keeps, to build `Interval`s. Each takes 100 bytes."""
CHANGED_KEYS: Final = 128
"""The number of keys added or removed in one step of about 1 ms."""
SWEEP_ELEMENTS: Final = 1024
"""The number of elements of dropped cells removed from the index in one step of about 1 ms."""
RETIRED_MAX: Final = 16
"""The maximum number of dropped cells whose elements wait to be removed from the index. A further dropped cell is
removed immediately, however long that takes.
"""


BOTTOM: Final = Epoch(0, 0)
"""The epoch below all others, used for an owner of which nothing is known."""


@dataclass(frozen=True, slots=True)
class Interval:
    """A delta interval: the operations after version `after`, up to and including `version`.

    `removals` lists every dot removed in the interval, including dots added in it, because the receiver may be at any
    version inside it. Each dot is given as its sequence number. `adds` has the elements that were added in the interval
    and still exist.
    """

    owner: str
    epoch: Epoch
    after: int
    version: int
    adds: tuple[Addition, ...]
    removals: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class LiveSet:
    """A delta that is built without an operation log, by listing what remains instead of what was removed.

    `live` has the sequence numbers up to `after` whose elements still exist at `version`. `adds` has the elements that
    were added after `after` and still exist.
    """

    owner: str
    epoch: Epoch
    after: int
    version: int
    adds: tuple[Addition, ...]
    live: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The full state of an owner's set at `version`."""

    owner: str
    epoch: Epoch
    version: int
    adds: tuple[Addition, ...]


@dataclass(frozen=True, slots=True)
class Head:
    """The version of an owner's set, without its keys.

    - `audit`: a hash of the set's keys at this version, with which replicas check their copies.
    - `base_count`: the number of keys that the epoch started with.
    - `base_hash`: a hash of those initial keys. It is empty if the sender forwards a head without knowing the base.
    """

    owner: str
    epoch: Epoch
    version: int
    audit: int
    base_count: int
    base_hash: bytes


Delta = Interval | LiveSet | Snapshot


class MergeOutcome(Enum):
    """The result of merging a delta."""

    APPLIED = "applied"
    STALE = "stale"
    """The delta contains nothing new. It is a duplicate, or arrived late."""
    GAP = "gap"
    """The delta starts at a version that this replica has not reached."""
    CORRUPT = "corrupt"
    """The delta contradicts the cell. The cell was dropped, and a snapshot must be pulled."""
    LONG = "long"
    """Merging would block for too long, so nothing changed. Pull a snapshot instead, which arrives in parts."""


class ORSet:
    """One replica of the OR-set: a cell for each owner, and the index over them. It writes only the cell of `me`."""

    def __init__(self, me: str, epoch: Epoch, group_of: Callable[[bytes], bytes | None]) -> None:
        self.me = me
        self.index = Index(group_of)
        self._own_cell = Cell(self.index, epoch)
        self.cells: dict[str, Cell] = {me: self._own_cell}
        self._own: dict[bytes, int] = {}  # this node's keys, each with the sequence number of its addition
        self._own_bytes = 0
        # For each recent operation: its sequence number, and that of the element that it removed (0 for an addition).
        self._log: deque[tuple[int, int]] = deque(maxlen=LOG_OPERATIONS_MAX)
        # For each owner: an epoch, and the number of keys and the hash of that epoch's base.
        self._bases: dict[str, tuple[Epoch, int, bytes]] = {me: (epoch, 0, base_hash().digest())}
        self._staged: list[Cell] = []  # snapshots that are still arriving (`stage`)
        self._retired: list[Cell] = []  # dropped cells whose elements are still in the index (`sweep`)

    # Mutators of this node's own set.

    def add(self, key: bytes) -> bool:
        """Add a key. Return False if it is already present or exceeds a limit."""
        full = len(self._own) >= KEYS_PER_OWNER_MAX or self._own_bytes + len(key) > OWNER_BYTES_MAX
        if key in self._own or full or not 0 < len(key) <= KEY_BYTES_MAX:
            return False
        cell = self._own_cell
        assert cell.version < SEQUENCE_MAX
        cell.version += 1
        self._own[key] = cell.version
        self._own_bytes += len(key)
        extended = cell.extend((cell.version,), (key,))
        assert extended
        self._log.append((cell.version, 0))
        return True

    def add_all(self, keys: Iterable[bytes]) -> int:
        """Add several keys, in half the time of separate calls. Return how many were refused for exceeding a limit."""
        new = [key for key in dict.fromkeys(keys) if key not in self._own]
        size = sum(map(len, new))
        fits = len(self._own) + len(new) <= KEYS_PER_OWNER_MAX and self._own_bytes + size <= OWNER_BYTES_MAX
        if not fits or not all(0 < len(key) <= KEY_BYTES_MAX for key in new):
            return sum(not self.add(key) for key in new)
        cell = self._own_cell
        numbers = range(cell.version + 1, cell.version + 1 + len(new))
        assert numbers.stop <= SEQUENCE_MAX
        cell.version += len(new)
        self._own.update(zip(new, numbers, strict=True))
        self._own_bytes += size
        extended = cell.extend(numbers, new)
        assert extended
        self._log.extend((number, 0) for number in numbers)
        return 0

    def remove(self, key: bytes) -> bool:
        """Remove a key. Return False if it is not present."""
        sequence = self._own.pop(key, None)
        if sequence is None:
            return False
        cell = self._own_cell
        assert cell.version < SEQUENCE_MAX
        cell.version += 1
        self._own_bytes -= len(key)
        cell.delete(cell.find((sequence,)))
        self._log.append((cell.version, sequence))
        return True

    def holds(self, key: bytes) -> bool:
        """Return whether this node's own set contains a key."""
        return key in self._own

    def begin(self, epoch: Epoch, former: Iterable[bytes] = ()) -> Generator[None]:
        """Start a new epoch of this node's set. The set keeps its keys, and by default they become the base.

        `former` lists the keys that the other replicas hold from the previous epoch. If it is given, those keys become
        the base instead, and the differences to the current keys follow as operations. For example, if the others hold
        {a, b} and this node has {a, c}, the base is {a, b}, and only "remove b" and "add c" have to be sent. `former`
        is ignored if there are too many differences to save anything.

        This runs in steps of about 1 ms. Do not add or remove keys between the steps.
        """
        former_keys = dict.fromkeys(former)
        added_since = [key for key in self._own if key not in former_keys]
        removed_since = [key for key in former_keys if key not in self._own]
        if not former_keys or len(added_since) + len(removed_since) > max(LOG_OPERATIONS_MAX, len(former_keys) // 2):
            yield from self._begin(epoch)
            return
        # Go back to the former keys, make them the base, and then repeat the changes as operations of the new epoch.
        yield from self._change(added_since, removed_since)
        yield from self._begin(epoch)
        yield from self._change(removed_since, added_since)

    def _change(self, removed: Iterable[bytes], added: Iterable[bytes]) -> Generator[None]:
        changes = chain(zip(repeat(self.remove), removed, strict=False), zip(repeat(self.add), added, strict=False))
        for number, (change, key) in enumerate(changes, 1):
            change(key)
            if number % CHANGED_KEYS == 0:
                yield

    def _begin(self, epoch: Epoch) -> Generator[None]:
        """Make the current keys the base of `epoch`. If they already are the base, only the epoch changes."""
        cell = self._own_cell
        version = cell.version
        if version > self._bases[self.me][1]:  # there were operations after those that added the base
            base = yield from cell.in_order()
            for start in range(0, len(self._own), NUMBERED_KEYS):
                keys = self.index.keys(base.identities[start : start + NUMBERED_KEYS])
                self._own.update(zip(keys, count(start + 1), strict=False))
                yield
            assert cell.version == version
            cell.renumber(base, epoch)
            self._bases[self.me] = (epoch, len(self._own), base.hash)
            self._log.clear()
        self.renew(epoch)

    def renew(self, epoch: Epoch) -> None:
        """Move this node's set to a new epoch, keeping the base and the operations of the current one."""
        assert epoch >= self._own_cell.epoch
        self._own_cell.epoch = epoch
        self._bases[self.me] = (epoch, *self._bases[self.me][1:])

    # Queries and joins, for any owner.

    def at(self, owner: str) -> tuple[Epoch, int]:
        """Return the epoch and version of an owner's cell: its entry in this replica's version vector."""
        cell = self.cells.get(owner)
        return (BOTTOM, 0) if cell is None else (cell.epoch, cell.version)

    def audit(self, owner: str) -> int:
        """Return the audit hash of an owner's cell, or 0 if there is none."""
        cell = self.cells.get(owner)
        return 0 if cell is None else cell.audit

    def head(self, owner: str | None = None) -> Head:
        """Return the head of an owner's cell, by default of this node's own."""
        cell = self.cells[owner or self.me]
        epoch, size, hashed = self._bases.get(owner or self.me, (BOTTOM, 0, b""))
        if epoch != cell.epoch:
            size = 0
            hashed = b""
        return Head(owner or self.me, cell.epoch, cell.version, cell.audit, size, hashed)

    def elements(self, owner: str) -> list[Addition]:
        """Return an owner's elements by ascending sequence number."""
        return list(self.cells[owner].elements()) if owner in self.cells else []

    def diff(self, owner: str, epoch: Epoch, after: int) -> Delta | None:
        """Return the delta from `(epoch, after)` to this replica's version, or None if this replica is not ahead.

        Any replica can compute a delta for any owner. Only the owner has a log, so only the owner returns an
        `Interval`.
        """
        cell = self.cells.get(owner)
        if cell is None or (epoch, after) >= (cell.epoch, cell.version):
            return None
        if epoch != cell.epoch or after == 0:
            return self.snapshot(owner)
        if owner == self.me and self._log and after >= self._log[0][0] - 1:
            return self.interval(owner, after, [dot for sequence, dot in self._log if dot and sequence > after])
        # No log says what was removed since `after`, so list what survives of the elements that were added until then.
        survivors = bisect_right(cell.sequences, after)
        if not survivors:
            return self.snapshot(owner)
        return LiveSet(owner, epoch, after, cell.version, cell.elements(survivors), tuple(cell.sequences[:survivors]))

    def interval(self, owner: str, after: int, removals: Iterable[int]) -> Interval:
        """Return the interval from `after` to this replica's version. `removals` must be all dots removed in it."""
        cell = self.cells[owner]
        adds = cell.elements(bisect_right(cell.sequences, after))
        return Interval(owner, cell.epoch, after, cell.version, adds, tuple(sorted(removals)))

    def snapshot(self, owner: str) -> Snapshot | None:
        """Return the full state of an owner's cell, or None if there is none."""
        cell = self.cells.get(owner)
        return Snapshot(owner, cell.epoch, cell.version, cell.elements()) if cell else None

    def apply(self, delta: Delta) -> MergeOutcome:
        """Join a delta into another owner's cell. It never raises for a delta that `gossip.wire.codec` accepts."""
        assert delta.owner != self.me
        epoch, version = self.at(delta.owner)
        if (delta.epoch, delta.version) <= (epoch, version):
            return MergeOutcome.STALE
        if isinstance(delta, Snapshot):
            consistent = self._replace(delta)
        elif delta.epoch != epoch or delta.after > version:
            return MergeOutcome.GAP
        elif isinstance(delta, Interval):
            cell = self.cells[delta.owner]
            if len(delta.removals) > CHANGED_MAX:
                return MergeOutcome.LONG
            cell.delete(cell.find(delta.removals))
            consistent = self._extend(cell, delta.adds)
        elif self.cells[delta.owner].displaced(delta.after, len(delta.live)) > CHANGED_MAX:
            return MergeOutcome.LONG
        else:
            consistent = self._apply_live_set(self.cells[delta.owner], delta)
        if consistent:
            self.cells[delta.owner].version = delta.version
            return MergeOutcome.APPLIED
        self.forget(delta.owner)
        return MergeOutcome.CORRUPT

    def rebase(self, head: Head) -> Generator[None, None, bool] | None:
        """Move a cell to its owner's new epoch without a transfer, if the new base equals the cell's keys.

        Return None if the head already rules that out. Otherwise return a generator with steps of about 1 ms, whose
        result is whether the cell was moved. A cell that changes between the steps is not moved.

        Whether or not the cell moves, the base's size and hash are remembered for the heads that this replica forwards,
        unless the head lacks them or is from an earlier epoch than the cell.
        """
        epoch, version = self.at(head.owner)
        if not head.base_hash or head.owner == self.me or head.epoch < epoch:
            return None
        self._bases[head.owner] = (head.epoch, head.base_count, head.base_hash)
        cell = self.cells.get(head.owner)
        if cell is None or epoch == head.epoch or len(cell.sequences) != head.base_count:
            return None
        return self._rebase(head, cell, (epoch, version))

    def forget(self, owner: str) -> None:
        """Drop another owner's cell."""
        assert owner != self.me
        self._bases.pop(owner, None)
        if cell := self.cells.pop(owner, None):
            self._retire(cell)

    # Snapshots that arrive in parts.

    def stage(self, epoch: Epoch, version: int) -> Cell:
        """Return an empty cell that queries do not see. Fill it, then pass it to `install` or `abandon`."""
        cell = Cell(self.index, epoch, version)
        self._staged.append(cell)
        return cell

    def install(self, owner: str, cell: Cell) -> MergeOutcome:
        """Replace an owner's cell with a complete staged cell. If the staged cell is not newer, drop it instead."""
        if (cell.epoch, cell.version) <= self.at(owner):
            self.abandon(cell)
            return MergeOutcome.STALE
        self._staged.remove(cell)
        self._put(owner, cell)
        return MergeOutcome.APPLIED

    def abandon(self, cell: Cell) -> None:
        """Drop a staged cell."""
        self._staged.remove(cell)
        self._retire(cell)

    def sweep(self) -> None:
        """Run one step of removing dropped cells and unused key ids from the index."""
        if self._retired:
            cell = self._retired[-1]
            cell.shrink(SWEEP_ELEMENTS)
            if not cell.sequences:
                self._retired.pop().release()
        self.index.sweep(SWEEP_ELEMENTS)

    @property
    def swept(self) -> bool:
        """Whether `sweep` has nothing to do."""
        return not self._retired and self.index.swept

    def check(self) -> None:
        """Assert the invariants, in time linear in the number of elements."""
        self.index.check()
        cells = [*self.cells.values(), *self._staged, *self._retired]
        assert self.index.pairs == sum(len(cell.sequences) for cell in cells)
        for cell in self.cells.values():
            cell.check()
        assert {key: sequence for sequence, key in self.elements(self.me)} == self._own

    def _rebase(self, head: Head, cell: Cell, at: tuple[Epoch, int]) -> Generator[None, None, bool]:
        base = yield from cell.in_order()
        same = self.cells.get(head.owner) is cell and (cell.epoch, cell.version) == at
        if not same or base.hash != head.base_hash:
            return False
        cell.renumber(base, head.epoch)
        return True

    def _retire(self, cell: Cell) -> None:
        self._retired.append(cell)
        if len(cell.sequences) <= SWEEP_ELEMENTS:
            self.sweep()  # a small cell takes only one step
        while len(self._retired) > RETIRED_MAX:
            self.sweep()

    def _put(self, owner: str, cell: Cell) -> None:
        """Replace an owner's cell. The previous one is swept in steps."""
        before = self.cells.get(owner, cell)
        self.cells[owner] = cell
        if before is not cell:
            self._retire(before)

    def _replace(self, snapshot: Snapshot) -> bool:
        cell = Cell(self.index, snapshot.epoch)
        consistent = self._extend(cell, snapshot.adds)
        self._put(snapshot.owner, cell)
        return consistent

    def _apply_live_set(self, cell: Cell, delta: LiveSet) -> bool:
        surviving = cell.find(delta.live)
        if len(surviving) != len(delta.live):
            return False
        # A dot above `after` that this replica already has survives only if `adds` lists it.
        surviving += cell.find(sequence for sequence, _ in delta.adds)
        cell = cell.only(surviving)
        self._put(delta.owner, cell)
        return self._extend(cell, delta.adds)

    def _extend(self, cell: Cell, adds: Sequence[Addition]) -> bool:
        """Append the additions above the cell's version. Return False for a duplicate key or too many keys."""
        fresh = adds[bisect_right(adds, cell.version, key=itemgetter(0)) :]
        if len(cell.sequences) + len(fresh) > KEYS_PER_OWNER_MAX:
            return False
        return cell.extend([sequence for sequence, _ in fresh], [key for _, key in fresh])
