"""Encodes and decodes the binary frames that carry the keys of deltas and snapshots. Numbers are LEB128 varints.

There are three kinds of frame:

    delta             count, count x (sequence number, length, key), [count, count x sequence number]
    keys of a part    count, count x (length, key)
    piece             count, count x (sequence number, the key's number in the transfer)

An owner gives each key that it adds a *sequence number*. In a list, each is stored as its difference from the previous
one, which is at least 1. For example, 3, 4, 9 is stored as 3, 1, 5.

A *delta* (`gossip.state.or_set`) first lists the added keys. A `Snapshot` ends there. A second list, in brackets above,
has the sequence numbers of the removed keys in an `Interval`, and of the older keys that remain in a `LiveSet`.

A *state transfer* sends the snapshots of many owners, in messages called *parts* (`gossip.wire.messages.Part`). A
*piece* is the share of one owner's snapshot that a part carries. Many owners have the same keys, so a transfer sends
each key once, and its pieces refer to the keys by number.
"""

from itertools import accumulate, chain
from operator import sub
from typing import TYPE_CHECKING, Final

from gossip.errors import DecodeError
from gossip.state.cell import KEY_BYTES_MAX
from gossip.state.or_set import KEYS_PER_OWNER_MAX, SEQUENCE_MAX, Interval, LiveSet, Snapshot
from gossip.wire.messages import PAIRS_PER_PART_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from gossip.state.epoch import Addition
    from gossip.state.or_set import Delta

VARINT_BYTES_MAX: Final = 5


def write_content(delta: Delta) -> bytes:
    """Encode the frame of a delta."""
    out = bytearray()
    _write_varint(out, len(delta.adds))
    before = 0
    for sequence, key in delta.adds:
        _write_varint(out, sequence - before)
        _write_varint(out, len(key))
        out += key
        before = sequence
    if isinstance(delta, Interval):
        _put_numbers(out, delta.removals)
    elif isinstance(delta, LiveSet):
        _put_numbers(out, delta.live)
    return bytes(out)


def read_content(frame: bytes, *, numbered: bool) -> tuple[tuple[Addition, ...], tuple[int, ...]]:
    """Decode the frame of a delta. Return its additions, and the sequence numbers of its removed or remaining keys.

    `numbered` is true if the frame has that second list, and false for a snapshot. Raises `DecodeError`.
    """
    reader = _Reader(frame)
    adds = reader.additions()
    numbers = reader.numbers() if numbered else ()
    reader.end()
    return adds, numbers


def write_keys(keys: Sequence[bytes]) -> bytes:
    """Encode the frame with a part's keys."""
    out = bytearray()
    _write_varint(out, len(keys))
    for key in keys:
        _write_varint(out, len(key))
        out += key
    return bytes(out)


def read_keys(frame: bytes) -> tuple[bytes, ...]:
    """Decode the frame with a part's keys. Raises `DecodeError`."""
    reader = _Reader(frame)
    keys = reader.keys(PAIRS_PER_PART_MAX)
    reader.end()
    return keys


def write_pairs(sequences: Sequence[int], references: Sequence[int]) -> bytes:
    """Encode the frame of a piece. `references` has the number of each key in the transfer."""
    out = bytearray()
    _write_varint(out, len(sequences))
    for step, reference in zip(_differences(sequences), references, strict=True):
        _write_varint(out, step)
        _write_varint(out, reference)
    return bytes(out)


def read_pairs(frame: bytes) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Decode the sequence numbers and key references of a piece. Raises `DecodeError`."""
    reader = _Reader(frame)
    sequences, references = reader.pairs(PAIRS_PER_PART_MAX)
    reader.end()
    return sequences, references


def content_bytes(delta: Delta) -> int:
    """Estimate the encoded size of a delta. The estimate is never less than half of the real size."""
    size = 64 + sum(len(key) + 4 for _, key in delta.adds)
    if isinstance(delta, Snapshot):
        return size
    numbers = delta.removals if isinstance(delta, Interval) else delta.live
    return size + 2 * len(numbers)


def _put_numbers(out: bytearray, numbers: Sequence[int]) -> None:
    _write_varint(out, len(numbers))
    for step in _differences(numbers):
        _write_varint(out, step)


def _differences(numbers: Sequence[int]) -> Iterator[int]:
    """Return the difference of each number from the previous one, starting from 0."""
    return map(sub, numbers, chain((0,), numbers), strict=False)


def _write_varint(out: bytearray, number: int) -> None:
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)


class _Reader:
    """Reads one payload frame, and checks the bounds of every value."""

    def __init__(self, frame: bytes) -> None:
        self._frame = frame
        self._position = 0

    def additions(self) -> tuple[Addition, ...]:
        adds: list[Addition] = []
        sequence = 0
        for _ in range(self._number(KEYS_PER_OWNER_MAX)):
            sequence = self._next(sequence)
            adds.append((sequence, self._key()))
        if len({key for _, key in adds}) != len(adds):
            raise DecodeError("a key is there twice")
        return tuple(adds)

    def keys(self, most: int) -> tuple[bytes, ...]:
        return tuple(self._key() for _ in range(self._number(most)))

    def pairs(self, most: int) -> tuple[tuple[int, ...], tuple[int, ...]]:
        numbers = self._read_varints(2 * self._number(most))
        return _ascending(numbers[::2]), tuple(numbers[1::2])

    def numbers(self) -> tuple[int, ...]:
        return _ascending(self._read_varints(self._number(len(self._frame))))

    def end(self) -> None:
        if self._position != len(self._frame):
            raise DecodeError("bytes after the end of a frame")

    def _key(self) -> bytes:
        length = self._number(KEY_BYTES_MAX)
        key = self._frame[self._position : self._position + length]
        if not length or len(key) != length:
            raise DecodeError("a key is cut short")
        self._position += length
        return key

    def _next(self, before: int) -> int:
        step = self._number(SEQUENCE_MAX)
        if not step or before + step > SEQUENCE_MAX:
            raise DecodeError("sequence numbers ascend up to their limit")
        return before + step

    def _number(self, most: int) -> int:
        position = self._position
        if position < len(self._frame) and self._frame[position] <= 0x7F:  # one byte, the usual case
            value = self._frame[position]
            self._position = position + 1
        else:
            [value] = self._read_varints(1)
        if value > most:
            raise DecodeError(f"a number above its limit of {most}")
        return value

    def _read_varints(self, count: int) -> list[int]:
        """Read `count` numbers of at most `SEQUENCE_MAX`. This is the hot loop, so one-byte numbers need no call."""
        frame = self._frame
        position = self._position
        numbers = []
        try:
            for _ in range(count):
                value = frame[position]
                position += 1
                if value > 0x7F:
                    value, position = _read_long_varint(frame, position, value)
                numbers.append(value)
        except IndexError:
            raise DecodeError("a number is cut short") from None
        if numbers and max(numbers) > SEQUENCE_MAX:
            raise DecodeError(f"a number above its limit of {SEQUENCE_MAX}")
        self._position = position
        return numbers


def _read_long_varint(frame: bytes, position: int, first: int) -> tuple[int, int]:
    """Read the rest of a multi-byte number whose first byte is `first`. Return it and the position after it."""
    value = first & 0x7F
    shift = 7
    while shift < 7 * VARINT_BYTES_MAX:
        byte = frame[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, position
        shift += 7
    raise DecodeError("a number of too many bytes")


def _ascending(steps: Sequence[int]) -> tuple[int, ...]:
    """Turn differences back into ascending sequence numbers."""
    numbers = tuple(accumulate(steps))
    if numbers and (min(steps) < 1 or numbers[-1] > SEQUENCE_MAX):
        raise DecodeError("sequence numbers ascend up to their limit")
    return numbers
