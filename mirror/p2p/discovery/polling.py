"""The interface of seed sources that have to be polled: lists that are served over HTTP, and Kubernetes Leases."""

from typing import TYPE_CHECKING, Final, Protocol

from mirror.p2p.discovery.election import RENEW_S

if TYPE_CHECKING:
    from collections.abc import Sequence

POLL_INTERVAL_S: Final = RENEW_S
"""The default time between two polls of a source, and the delay before a failed poll is retried."""


class SeedError(Exception):
    """A source could not be polled, and its previous seeds remain valid. The message gives the reason."""


class SeedSource(Protocol):
    """A source of seeds that has to be polled."""

    seeds: Sequence[str]
    """The result of the last successful poll, as `host:port`."""

    @property
    def must(self) -> bool:
        """Whether this agent has to keep polling even when other members poll too, because it must renew a Lease."""
        ...

    async def ask(self, now: float) -> float:
        """Update `seeds`, and return the seconds until the next poll. Raises `SeedError`."""
        ...

    async def leave(self) -> None:
        """Release what this agent holds, because it is stopping. Raises `SeedError`."""
        ...
