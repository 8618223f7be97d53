"""What fetches an image for a node: the agent with the runtime (`runtime_puller`), or alone (`layout_puller`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

    from mirror.prefetch.credentials import Login


class PullFailedError(Exception):
    """An image cannot be had, for a reason that does not pass soon; says it in a sentence without credentials."""


class Puller(Protocol):
    """Fetches images, one at a time. All of it raises `mirror.core.errors.UnavailableError` while it cannot work."""

    @property
    def disk_factor(self) -> float:
        """How many bytes of the disk a byte of layers takes."""
        ...

    async def directory(self) -> Path:
        """A directory on the disk that the images come to."""
        ...

    async def has(self, image: str) -> bool:
        """Whether it is there, so that a pod starts without a pull. Raises `PullFailedError` if it can never be."""
        ...

    async def pull(self, image: str, login: Login | None) -> None:
        """Fetch an image. Raises `PullFailedError`. If this is cancelled, what has come stays for the next try."""
        ...

    async def drop_leftovers(self, wanted: Collection[str]) -> None:
        """Let go of what pulls left that ended halfway, of this agent or an earlier one, but of `wanted` images."""
        ...


class Stager(Puller, Protocol):
    """A puller that *stages* images: it fetches them by digest, and gives them no name in the runtime.

    A pod still has to pull a staged image, with its own credentials, but that pull finds everything in place.
    """

    async def expire(self, *, disk_full: bool) -> bool:
        """Release the staged images that are no longer needed, or all if the disk is full. Returns whether any stay."""
        ...
