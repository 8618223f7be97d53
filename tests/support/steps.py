"""Runs a generator that does its work in steps to completion."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Generator


def outcome[T](steps: Generator[None, None, T]) -> T:
    """Exhaust the generator and return its return value."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
