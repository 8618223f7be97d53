"""Sends the records, deltas and snapshots that a replica lacks as a *transfer*: a series of small `Part` messages.

A *delta* has the changes to one owner's set since a version, and a *snapshot* has the whole set. A snapshot is cut into
one or more `Piece`s, which the parts carry. The receiver collects them in a *staged* cell, which queries do not see
until it is complete.

Members mostly hold the same keys, so the snapshots of a transfer send each key once and then refer to it by number. A
million (key, holder) pairs over 20,000 keys take about 4 MB instead of 36 MB.

Building or applying a part takes at most a few milliseconds, and the receiver requests each part with `More`, so
neither event loop is blocked for longer. The size of a part is therefore measured in units of *work*. One unit is the
time to process one key of a snapshot.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from gossip.state.or_set import KEYS_PER_OWNER_MAX, LiveSet, Snapshot
from gossip.wire.messages import Part, Piece

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from gossip.state.cell import Cell
    from gossip.state.epoch import Epoch
    from gossip.state.membership import Claim
    from gossip.state.or_set import Delta, ORSet
    from gossip.wire.messages import Standing

PART_WORK_MAX: Final = 128
"""The maximum work in one part, about 0.3 ms on each side. Other tasks on the event loop have to wait for one or two
parts. A part with a single delta may be larger (`DELTA_WORK_MAX`).
"""
DELTA_WORK_MAX: Final = 1024
"""The maximum work of one delta, which cannot be split across parts. A larger delta is replaced by a snapshot. The
limit allows 2 to 3 ms because snapshots are much larger: 400 changes among 5,000 keys take 16 KB as a delta, and 190 KB
as a snapshot.
"""
CLAIM_WORK: Final = 8
"""The work of one member record."""
DELTA_WORK: Final = 4
"""The work of one delta, without its contents."""
PIECE_WORK: Final = 4
"""The work of one piece of a snapshot, without its keys."""
LIVE_PER_WORK: Final = 8
"""How many sequence numbers make one unit of work. A delta lists the numbers of its removed or remaining keys."""
PIECE_PAIRS_MAX: Final = PART_WORK_MAX - PIECE_WORK
"""The maximum number of keys in one piece, so that the piece fits into one part."""
KEYS_PER_TRANSFER_MAX: Final = 1 << 24
"""The maximum number of distinct keys that a receiver accepts in one transfer."""


@dataclass(slots=True)
class _PartBuilder:
    """A part that is being filled."""

    work: int = 0
    claims: list[Claim] = field(default_factory=list)
    deltas: list[Delta] = field(default_factory=list)
    keys: list[bytes] = field(default_factory=list)
    pieces: list[Piece] = field(default_factory=list)

    def part(self, number: int, *, last: bool) -> Part:
        return Part(number, last, tuple(self.claims), tuple(self.deltas), tuple(self.keys), tuple(self.pieces))


@dataclass(frozen=True, slots=True)
class _Run:
    """Consecutive keys of a snapshot, with their sequence numbers. A run becomes one `Piece`.

    `head` is the snapshot's owner, epoch and version. `last` marks the snapshot's final run.
    """

    head: tuple[str, Epoch, int]
    last: bool
    sequences: tuple[int, ...]
    keys: list[bytes]


class Outgoing:
    """The sending side of a transfer.

    `held` is this replica's OR-set, and `claims` are the records to send. `have` lists the receiver's versions of the
    sets that it needs.

    Parts are built on demand, and each set is read when the transfer reaches it. Dropping this object ends the
    transfer, and lets the index free removed keys that the transfer still had to send (`Index.pinned`).
    """

    def __init__(self, held: ORSet, claims: Sequence[Claim], have: Sequence[Standing]) -> None:
        self._parts = _parts(held, claims, have)

    def next(self) -> Part | None:
        """Return the next part, or None after the last."""
        return next(self._parts, None)


# These generators must not refer to the `Outgoing`. A cycle would keep a dropped transfer alive until the next GC.


def _parts(held: ORSet, claims: Sequence[Claim], have: Sequence[Standing]) -> Iterator[Part]:
    part_number = 1
    builder = _PartBuilder()
    key_numbers: dict[bytes, int] = {}
    for work, item in _contents(held, claims, have):
        if builder.work and builder.work + work > PART_WORK_MAX:
            yield builder.part(part_number, last=False)
            part_number += 1
            builder = _PartBuilder()
        builder.work += work
        if isinstance(item, _Run):
            builder.pieces.append(_piece(item, key_numbers, builder.keys))
        elif isinstance(item, tuple):
            builder.claims.extend(item)
        else:
            builder.deltas.append(item)
    yield builder.part(part_number, last=True)


def _contents(
    held: ORSet, claims: Sequence[Claim], have: Sequence[Standing]
) -> Iterator[tuple[int, tuple[Claim, ...] | Delta | _Run]]:
    """Lazily yield the items of a transfer, each with the work that it takes."""
    for claim in claims:
        yield CLAIM_WORK, (claim,)
    for owner, epoch, after in have:
        cell = held.cells.get(owner)
        if cell is None or (epoch, after) >= (cell.epoch, cell.version):
            continue
        # A receiver with an earlier version of this epoch gets a delta, if there is one within `DELTA_WORK_MAX`. In all
        # other cases it gets a snapshot.
        if epoch == cell.epoch and after:
            delta = held.diff(owner, epoch, after)
            assert delta is not None
            work = _work(delta)
            if not isinstance(delta, Snapshot) and work <= DELTA_WORK_MAX:
                yield work, delta
                continue
        head = (owner, cell.epoch, cell.version)
        # Copy the arrays, so that later changes do not affect this snapshot.
        sequences = cell.sequences[:]
        identities = cell.identities[:]
        with held.index.pinned():
            for start in range(0, max(1, len(sequences)), PIECE_PAIRS_MAX):
                end = start + PIECE_PAIRS_MAX
                keys = held.index.keys(identities[start:end])
                run = _Run(head, end >= len(sequences), tuple(sequences[start:end]), keys)
                yield PIECE_WORK + len(keys), run


def _piece(run: _Run, numbers: dict[bytes, int], fresh: list[bytes]) -> Piece:
    """Encode a run, replacing each key by its number in the transfer.

    `numbers` maps the keys sent so far to their numbers. A new key is added to it, and to `fresh`, which lists the keys
    that the current part carries.
    """
    references = []
    for key in run.keys:
        number = numbers.get(key)
        if number is None:
            number = numbers[key] = len(numbers)
            fresh.append(key)
        references.append(number)
    return Piece(*run.head, run.last, run.sequences, tuple(references))


class Incoming:
    """The receiving side of a transfer from the member `source`.

    `expires` is the time at which the transfer is abandoned, unless another part arrives. `whole` is false if the
    anti-entropy round compared only some of the buckets that differ (`gossip.protocol.comparison`).
    """

    def __init__(self, source: str, held: ORSet, expires: float, *, whole: bool = True) -> None:
        self.source = source
        self.expires = expires
        self.whole = whole
        self._sets = held
        self._number = 0
        self._keys: list[bytes] = []
        self._owner = ""
        self._cell: Cell | None = None

    def take(self, part: Part) -> list[tuple[str, Cell]] | None:
        """Add a part's pieces to their staged cells. Return the cells that are now complete, each with its owner.

        The caller must install or abandon those cells, and apply the part's records and deltas itself. Return None if
        the part is out of sequence or inconsistent, which makes the rest of the transfer useless.
        """
        self._number += 1
        self._keys += part.keys
        if part.number != self._number or len(self._keys) > KEYS_PER_TRANSFER_MAX:
            return None
        complete: list[tuple[str, Cell]] = []
        for piece in part.pieces:
            cell = self._cell_for(piece)
            if cell is None or not self._fill(cell, piece):
                self._drop(complete)
                return None
            if piece.last:
                complete.append((piece.owner, cell))
                self._cell = None
        return complete

    def abandon(self) -> None:
        """Release the incomplete cell, because the rest of the transfer will not arrive."""
        self._drop(())

    def _cell_for(self, piece: Piece) -> Cell | None:
        """Return the staged cell for a piece, or None if the piece does not continue the incomplete snapshot."""
        if self._cell is None:
            self._owner = piece.owner
            self._cell = self._sets.stage(piece.epoch, piece.version)
        same = (self._owner, self._cell.epoch, self._cell.version) == (piece.owner, piece.epoch, piece.version)
        return self._cell if same else None

    def _fill(self, cell: Cell, piece: Piece) -> bool:
        """Append a piece's keys to a staged cell. Return False if the piece is invalid or the set grows too large."""
        if cell.sequences and piece.sequences and piece.sequences[0] <= cell.sequences[-1]:
            return False
        if len(cell.sequences) + len(piece.sequences) > KEYS_PER_OWNER_MAX:
            return False
        if piece.references and max(piece.references) >= len(self._keys):
            return False
        return cell.extend(piece.sequences, [self._keys[reference] for reference in piece.references])

    def _drop(self, complete: Iterable[tuple[str, Cell]]) -> None:
        for _, cell in complete:
            self._sets.abandon(cell)
        if self._cell is not None:
            self._sets.abandon(self._cell)
            self._cell = None


def _work(delta: Delta) -> int:
    if isinstance(delta, Snapshot):
        return DELTA_WORK + len(delta.adds)
    sequences = delta.live if isinstance(delta, LiveSet) else delta.removals
    return DELTA_WORK + len(delta.adds) + len(sequences) // LIVE_PER_WORK
