"""What seeds have in common that have to be asked for."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from mirror.p2p.discovery.election import RENEW_S

if TYPE_CHECKING:
    from collections.abc import Sequence

ASK_S: Final = RENEW_S


class SeedError(Exception):
    """A page or a Lease does not tell the seeds; what it told before still counts. Says why."""


class Asked(Protocol):
    """Seeds that have to be asked for."""

    seeds: Sequence[str]
    """What it said last, as `host:port`."""

    @property
    def must(self) -> bool:
        """Whether this agent has to ask, whoever else does."""
        ...

    async def ask(self, now: float) -> float:
        """Bring `seeds` up to date; returns how long the answer is good for, in seconds. Raises `SeedError`."""
        ...

    async def leave(self) -> None:
        """The agent stops. Raises `SeedError`."""
        ...
