"""The types that an owner's set shares with its cells."""

from dataclasses import dataclass

Addition = tuple[int, bytes]
"""An element of a cell: the sequence number of its dot, and its key."""


@dataclass(frozen=True, slots=True, order=True)
class Epoch:
    """One run of an owner. The counter grows with each restart, and the nonce separates runs with the same counter."""

    counter: int
    nonce: int
