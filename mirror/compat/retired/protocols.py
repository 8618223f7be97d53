"""Protocols that had a single implementation. The agent's type annotations now use that implementation."""

from __future__ import annotations

from typing import Protocol


class Answer(Protocol):
    """The body of a peer's response, while it is downloaded."""

    @property
    def came(self) -> int:
        """How many bytes have arrived."""
        ...

    @property
    def over(self) -> bool:
        """Whether the download has ended."""
        ...

    def cut(self) -> None:
        """End the download early."""
        ...
