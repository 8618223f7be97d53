"""A released function that was removed from `mirror.commands.loading`."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def cached_methods(file: Path) -> nullcontext[None]:
    """Return a context manager that does nothing.

    This function used to cache the generated methods of dataclasses in `file`. Callers could never rely on that cache.
    """
    return nullcontext()
