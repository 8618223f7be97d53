"""A released function that was removed from `mirror.commands.loading`."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def cached_methods(file: Path) -> nullcontext[None]:
    """Do nothing. Dataclasses now compile their methods as usual, which callers always had to allow for."""
    return nullcontext()
