"""Stores one replica's copy of one owner's set, called a cell, as parallel arrays.

An *element* is a key with the sequence number of the operation that added it. A cell stores the key's id in the
inverted index (`gossip.state.index`), which the code calls an *identity*. The index lists the cell as a holder of the
key, under a number called the cell's *slot*. A cell keeps its arrays and the index consistent.

This module also computes the *base* of an epoch, which is the sorted list of the keys that the epoch starts with.

Invariants: sequence numbers ascend and lie between 1 and `version`, keys are distinct, and `audit` is the XOR of the
keys' hashes (`audit_of`).
"""

import hashlib
import heapq
from array import array
from bisect import bisect_left, bisect_right
from itertools import chain, islice, pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

from gossip.state.index import audit_of

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Iterator, Sequence

    from gossip.state.epoch import Addition, Epoch
    from gossip.state.index import Index

BASE_HASH_BYTES: Final = 16
KEY_BYTES_MAX: Final = 1024
"""The maximum length of a key."""
SORTED_KEYS: Final = 2048
"""The number of keys that `Cell.in_order` sorts in one step of about 1 ms."""
NUMBERED_KEYS: Final = 1024
"""The number of sorted keys that are merged and given sequence numbers in one step of about 1 ms."""
CHANGED_MAX: Final = 1024
"""The maximum number of elements that an `Interval` or a `LiveSet` may remove from a cell, or copy into a new cell.
That many take a few milliseconds.
"""
_LENGTHS: Final = [length.to_bytes(2) for length in range(KEY_BYTES_MAX + 1)]


class Base(NamedTuple):
    """The initial elements of an epoch: sequence numbers from 1, key ids in key order, and a hash of the keys."""

    sequences: array[int]
    identities: array[int]
    hash: bytes


class Cell:
    """The elements of one set, as ascending sequence numbers and key ids. An element takes 8 bytes."""

    __slots__ = ("_index", "audit", "epoch", "identities", "sequences", "slot", "version")

    def __init__(self, index: Index, epoch: Epoch, version: int = 0) -> None:
        self._index = index
        self.slot = index.claim_slot()
        self.epoch = epoch
        self.version = version
        self.sequences: array[int] = array("I")
        self.identities: array[int] = array("I")
        self.audit = 0

    def extend(self, sequences: Sequence[int], keys: Sequence[bytes]) -> bool:
        """Append elements with higher, ascending sequence numbers. At a duplicate key, stop and return False."""
        identities = self._index.insert(self.slot, keys)
        self.sequences.extend(sequences[: len(identities)])
        self.identities.extend(identities)
        self.audit ^= self._index.audit(identities)
        return len(identities) == len(keys)

    def find(self, sequences: Iterable[int]) -> list[int]:
        """Return the array position of each of `sequences` that the cell contains. `sequences` must ascend."""
        held = self.sequences
        positions = []
        position = 0
        for sequence in sequences:
            position = bisect_left(held, sequence, position)
            if position == len(held):
                break
            if held[position] == sequence:
                positions.append(position)
        return positions

    def displaced(self, after: int, live: int) -> int:
        """Return how many elements a `LiveSet` delta would have to remove or copy, whichever is fewer.

        Such a delta covers the elements with sequence numbers up to `after`, and says that `live` of them remain.
        Applying it either removes the others, or copies the remaining ones into a new cell (see `only`).

        For example, if the cell has 100 such elements and 90 remain, the result is 10. If 5 remain, it is 5.
        """
        return min(live, bisect_right(self.sequences, after) - live)

    def delete(self, positions: Sequence[int]) -> None:
        """Remove the elements at these ascending positions."""
        identities = [self.identities[position] for position in positions]
        self.audit ^= self._index.audit(identities)
        for identity in identities:
            self._index.discard(self.slot, identity)
        _delete(self.sequences, positions)
        _delete(self.identities, positions)

    def only(self, positions: Sequence[int]) -> Cell:
        """Return a cell with only the elements at these ascending positions.

        If at least half of the elements remain, the others are deleted and this cell is returned. Otherwise the
        remaining elements are copied into a new cell, which is cheaper, and the caller must dispose of this cell.
        """
        if 2 * len(positions) >= len(self.sequences):
            ends = pairwise((-1, *positions, len(self.sequences)))
            self.delete([position for before, after in ends for position in range(before + 1, after)])
            return self
        cell = Cell(self._index, self.epoch, self.version)
        identities = [self.identities[position] for position in positions]
        cell.extend([self.sequences[position] for position in positions], self._index.keys(identities))
        return cell

    def in_order(self) -> Generator[None, None, Base]:
        """Compute the base of an epoch that starts with this cell's keys, in steps of about 1 ms.

        The result is invalid if the cell changes between the steps.
        """
        unsorted = self.identities[:]
        many = len(self.identities) > NUMBERED_KEYS
        runs = []
        for start in range(0, len(unsorted), SORTED_KEYS):
            some = unsorted[start : start + SORTED_KEYS]
            # Each run is sorted in reverse, because `_drained` takes its items from the end.
            runs.append(sorted(zip(self._index.keys(some), some, strict=True), reverse=True))
            if many:
                yield
        merged = heapq.merge(*map(_drained, runs))
        base = Base(array("I"), array("I"), b"")
        hashed = base_hash()
        while batch := list(islice(merged, NUMBERED_KEYS)):
            hashed.update(framed([key for key, _ in batch]))
            base.identities.extend(identity for _, identity in batch)
            base.sequences.extend(range(len(base.sequences) + 1, len(base.identities) + 1))
            if many:
                yield
        return base._replace(hash=hashed.digest())

    def renumber(self, base: Base, epoch: Epoch) -> None:
        """Move the cell to a new epoch that starts with its current keys. The index does not change."""
        assert len(base.sequences) == len(self.sequences)
        self.sequences = base.sequences
        self.identities = base.identities
        self.epoch = epoch
        self.version = len(base.sequences)

    def shrink(self, elements: int) -> None:
        """Remove up to `elements` elements from the end, to dispose of a dropped cell in steps."""
        start = max(0, len(self.sequences) - elements)
        for identity in self.identities[start:]:
            self._index.discard(self.slot, identity)
        del self.sequences[start:]
        del self.identities[start:]

    def release(self) -> None:
        """Return the slot of this empty cell to the index. The cell must not be used afterwards."""
        assert not self.sequences
        self._index.release_slot(self.slot)

    def elements(self, start: int = 0) -> tuple[Addition, ...]:
        """Return the sequence number and key of each element from position `start` on."""
        return tuple(zip(self.sequences[start:], self._index.keys(self.identities[start:]), strict=True))

    def check(self) -> None:
        """Assert the invariants, in time linear in the number of elements."""
        numbers = list(self.sequences)
        assert numbers == sorted(set(numbers)), "I1: sequence numbers ascend"
        assert not numbers or 1 <= numbers[0] <= numbers[-1] <= self.version, "I1: within 1 to version"
        audit = 0
        for _, key in self.elements():
            assert self._index.holds(self.slot, key), "every element is in the index"
            audit ^= audit_of(key)
        assert audit == self.audit, "I4: the audit hash is that of the live keys"


def _delete(numbers: array[int], positions: Sequence[int]) -> None:
    """Delete the items at these ascending positions in one pass. Separate deletions would each move half the array."""
    end = positions[0] if positions else len(numbers)
    with memoryview(numbers) as view:
        for position, following in pairwise((*positions, len(numbers))):
            kept = following - position - 1
            view[end : end + kept] = view[position + 1 : following]
            end += kept
    del numbers[end:]


def _drained[T](items: list[T]) -> Iterator[T]:
    """Pop the items from last to first. Freeing a long list at once would block the event loop."""
    while items:
        yield items.pop()


def base_hash() -> hashlib.blake2b:
    """Return a new hash object for the `framed` sorted keys of a base."""
    return hashlib.blake2b(digest_size=BASE_HASH_BYTES, person=b"gossip/base", usedforsecurity=False)


def framed(keys: Sequence[bytes]) -> bytes:
    """Concatenate the keys with length prefixes, so that different lists never give the same bytes."""
    lengths = map(_LENGTHS.__getitem__, map(len, keys))
    return b"".join(chain.from_iterable(zip(lengths, keys, strict=True)))
