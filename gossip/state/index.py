"""The inverted index from a key to its holders, compact enough for a million (key, holder) pairs.

The index is derived from the replicated sets (`gossip.state.or_set`). It uses small integers for both sides:

- A *slot* stands for a holder, or more exactly for its cell. It is reused after the cell is dropped.
- An *id*, which the code also calls an `identity`, stands for a key, so that each key is stored only once. It is reused
  after the key has lost its last holder. `Index.pinned` delays that.

The application can assign keys to *groups*, to list related keys quickly.

Each key's *audit hash* (`audit_of`), with which replicas check their copies of a set, is cached here. Computing it
would otherwise be most of the cost of adding a holder.

Invariants: a key's slots are distinct and ascending, every key has a holder, and a free id has no key.
"""

import hashlib
from array import array
from bisect import bisect_left
from contextlib import contextmanager
from functools import reduce
from itertools import pairwise, takewhile
from operator import xor
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

SLOTS_MAX: Final = 1 << 16
"""The maximum number of slots, which are unsigned 16-bit numbers. It is far above the limit for members."""
PAIR_BYTES: Final = 12
"""The approximate memory of one (key, holder) pair: 8 bytes in the holder's cell, and the rest in the index."""
KEY_BYTES: Final = 180
"""The approximate memory of one distinct key, mostly for CPython's bytes object and dictionary entry."""


class Index:
    """Maps keys to their holders, and groups to their keys.

    `group_of` returns the group of a key, or None. It must be deterministic.
    """

    def __init__(self, group_of: Callable[[bytes], bytes | None]) -> None:
        self.pairs = 0  # the number of (key, holder) pairs
        self._group_of = group_of
        self._ids: dict[bytes, int] = {}
        self._keys: list[bytes] = []  # indexed by id, as are `_audits` and `_holders`
        self._audits: array[int] = array("Q")
        # A single holder, by far the most common case in small clusters, is stored as a plain integer.
        self._holders: list[int | array[int]] = []
        self._free_ids: list[int] = []
        self._pins = 0  # the number of open `pinned` contexts
        self._pinned_ids: list[int] = []
        """The ids of keys that were removed while the index was pinned. `sweep` frees them later."""
        self._free_slots: list[int] = []
        self.slots_claimed = 0  # an exclusive upper bound of all slots; releasing one does not lower it
        self._groups: dict[bytes, dict[int, None]] = {}
        self._grown_at: dict[bytes, int] = {}
        """For each group, the value of `group_changes` when it last gained a key. Sorted by that value."""
        self.group_changes = 0
        """A counter that grows whenever a group gains or loses a key."""

    def __len__(self) -> int:
        """The number of distinct keys."""
        return len(self._ids)

    @property
    def bytes_about(self) -> int:
        """An estimate of the memory of the index and all cells."""
        return PAIR_BYTES * self.pairs + KEY_BYTES * len(self)

    def claim_slot(self) -> int:
        """Allocate an unused slot."""
        if self._free_slots:
            return self._free_slots.pop()
        assert self.slots_claimed < SLOTS_MAX
        self.slots_claimed += 1
        return self.slots_claimed - 1

    def release_slot(self, slot: int) -> None:
        """Free a slot that no longer holds any key."""
        self._free_slots.append(slot)

    def keys(self, identities: Iterable[int]) -> list[bytes]:
        """Return the keys with these ids."""
        return list(map(self._keys.__getitem__, identities))

    def beginning_with(self, prefix: bytes, identities: range) -> list[bytes]:
        """Return the keys that start with `prefix`, among those with ids in a range."""
        return [key for key in self._keys[identities.start : identities.stop] if key.startswith(prefix)]

    @property
    def identities_end(self) -> int:
        """An upper bound, exclusive, of all ids."""
        return len(self._keys)

    @contextmanager
    def pinned(self) -> Iterator[None]:
        """Keep the ids of removed keys valid inside this context, for a reader that works in steps."""
        self._pins += 1
        try:
            yield
        finally:
            self._pins -= 1

    def sweep(self, most: int) -> None:
        """Free up to `most` ids of keys that were removed while pinned, unless the index is still pinned."""
        if not self._pins:
            for _ in range(min(most, len(self._pinned_ids))):
                self._free(self._pinned_ids.pop())

    @property
    def swept(self) -> bool:
        """Whether `sweep` has nothing to do now."""
        return bool(self._pins) or not self._pinned_ids

    def audit(self, identities: Iterable[int]) -> int:
        """Return the combined audit hash of the keys with these ids."""
        return reduce(xor, map(self._audits.__getitem__, identities), 0)

    def slots(self, key: bytes) -> Sequence[int]:
        """Return the slots that hold `key`, in ascending order."""
        identity = self._ids.get(key)
        if identity is None:
            return ()
        holders = self._holders[identity]
        return (holders,) if isinstance(holders, int) else holders

    def holds(self, slot: int, key: bytes) -> bool:
        """Whether `slot` holds `key`."""
        slots = self.slots(key)
        position = bisect_left(slots, slot)
        return position < len(slots) and slots[position] == slot

    def groups(self) -> list[bytes]:
        """Return all groups that have a key."""
        return list(self._groups)

    def groups_grown_since(self, changes: int) -> list[bytes]:
        """Return the groups that gained a key since `group_changes` had the value `changes`."""
        return list(takewhile(lambda group: self._grown_at[group] > changes, reversed(self._grown_at)))

    def keys_in_group(self, group: bytes) -> list[bytes]:
        """Return the sorted keys of a group."""
        return sorted(self._keys[identity] for identity in self._groups.get(group, ()))

    def insert(self, slot: int, keys: Iterable[bytes]) -> list[int]:
        """Add `slot` as a holder of these keys, and return their ids.

        This stops at the first key that `slot` already holds. The result is then shorter than `keys`.
        """
        ids = self._ids
        all_holders = self._holders
        identities: list[int] = []
        for key in keys:
            identity = ids.get(key)
            if identity is None:
                identity = self._new_key(slot, key)
            else:
                holders = all_holders[identity]
                if isinstance(holders, int):
                    if holders == slot:
                        break
                    all_holders[identity] = array("H", (holders, slot) if holders < slot else (slot, holders))
                else:
                    position = bisect_left(holders, slot)
                    if position < len(holders) and holders[position] == slot:
                        break
                    holders.insert(position, slot)
            identities.append(identity)
        self.pairs += len(identities)
        return identities

    def discard(self, slot: int, identity: int) -> None:
        """Remove `slot` from the holders of a key. It must be one of them."""
        holders = self._holders[identity]
        self.pairs -= 1
        if isinstance(holders, int):
            assert holders == slot
            self._drop_key(identity)
            return
        position = bisect_left(holders, slot)
        assert holders[position] == slot
        del holders[position]
        if len(holders) == 1:
            self._holders[identity] = holders[0]

    def check(self) -> None:
        """Assert the invariants, in time linear in the size of the index."""
        pairs = 0
        for key, identity in self._ids.items():
            assert self._keys[identity] == key
            assert self._audits[identity] == audit_of(key)
            slots = self.slots(key)
            assert len(slots) > 0
            assert all(first < second for first, second in pairwise(slots))
            pairs += len(slots)
            group = self._group_of(key)
            assert group is None or identity in self._groups[group]
        assert pairs == self.pairs
        assert len(self._ids) + len(self._free_ids) + len(self._pinned_ids) == len(self._keys) == len(self._audits)

    def _new_key(self, slot: int, key: bytes) -> int:
        if self._free_ids:
            identity = self._free_ids.pop()
            self._keys[identity] = key
            self._audits[identity] = audit_of(key)
            self._holders[identity] = slot
        else:
            identity = len(self._keys)
            self._keys.append(key)
            self._audits.append(audit_of(key))
            self._holders.append(slot)
        self._ids[key] = identity
        group = self._group_of(key)
        if group is not None:
            self._groups.setdefault(group, {})[identity] = None
            self.group_changes += 1
            self._grown_at.pop(group, None)
            self._grown_at[group] = self.group_changes
        return identity

    def _drop_key(self, identity: int) -> None:
        key = self._keys[identity]
        del self._ids[key]
        group = self._group_of(key)
        if group is not None:
            members = self._groups[group]
            del members[identity]
            self.group_changes += 1
            if not members:
                del self._groups[group], self._grown_at[group]
        if self._pins:
            self._pinned_ids.append(identity)
        else:
            self._free(identity)

    def _free(self, identity: int) -> None:
        self._keys[identity] = b""
        self._free_ids.append(identity)


def audit_of(key: bytes) -> int:
    """Return the 64-bit audit hash of a key. The audit hash of a set is the XOR of those of its keys."""
    return int.from_bytes(hashlib.blake2b(key, digest_size=8, person=b"gossip/audit", usedforsecurity=False).digest())
