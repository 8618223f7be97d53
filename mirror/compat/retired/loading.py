"""What `mirror.commands.loading` no longer has."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def cached_methods(file: Path) -> nullcontext[None]:
    """Dataclasses compile their methods as usual, which was always allowed."""
    return nullcontext()
