"""The interface for *notes*: lines of text that a store keeps with an image's root manifest, and deletes with it.

The agent has no database, so it saves what it knows about an image's tags in these notes
(`mirror.p2p.cluster.tag_notes`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from pathlib import Path

    from mirror.core.oci import Digest
    from mirror.stores import TagSet


class Arrival(NamedTuple):
    """When an image came into a store (Unix time), and whether it was pulled from the repository in its name."""

    at_ms: int
    pulled: bool


class Notebook(Protocol):
    """The part of a store that keeps notes. The coroutines can raise `UnavailableError`."""

    async def read_notes(self) -> dict[Digest, list[str]]:
        """The notes of all images."""
        ...

    async def write_notes(self, notes: Mapping[Digest, Sequence[str]]) -> Collection[Digest]:
        """Replace the notes of some images. Returns those of the images that are in the store."""
        ...

    async def arrivals(self, tags: Sequence[TagSet]) -> list[Arrival]:
        """Return how the image of each tag arrived."""
        ...

    def blob_file(self, digest: Digest) -> Path:
        """Return the path that an object has if it is in the store. Only valid while the store is watched."""
        ...
