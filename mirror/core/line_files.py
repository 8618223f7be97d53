"""Writes a small file with one entry on each line."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path


def write_lines(file: Path, lines: Iterable[str]) -> None:
    """Replace the file, so that a reader sees either the old lines or the new ones. Blocks, and raises `OSError`."""
    new = file.with_name(f"{file.name}.new")
    new.write_text("".join(f"{line}\n" for line in lines))
    new.replace(file)
