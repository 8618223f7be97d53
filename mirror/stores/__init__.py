"""Serves the images that this node already has.

A store is a `Source` that also reports what is added and removed (`watch`), so that the cluster's index lists exactly
what this node can serve: complete, committed content. `containerd` reads the content of the node's containerd, and
stores nothing itself. `oci_layout` caches what passes through the agent in an OCI image layout directory.

Read `Store` in this file first.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from mirror.core.content.source import Source
from mirror.stores.notes import Notebook

if TYPE_CHECKING:
    import socket
    from collections.abc import AsyncGenerator, Mapping, Sequence

    from mirror.core.content.source import Request
    from mirror.core.oci import Digest, Repository, Tag


@dataclass(frozen=True, slots=True)
class ContentAdded:
    """An object is complete and committed: from now on it can be opened by digest."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class ContentRemoved:
    """An object was removed from the store."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class TagSet:
    """A tag in the store points to a manifest. `at` is when the store learned that, in seconds of Unix time."""

    repository: Repository
    tag: Tag
    digest: Digest
    at: int


@dataclass(frozen=True, slots=True)
class TagRemoved:
    """A tag was removed from the store."""

    repository: Repository
    tag: Tag


StoreEvent = ContentAdded | ContentRemoved | TagSet | TagRemoved


class Ingest(Protocol):
    """An object that is being written to a file. It can be read while it grows, and is then committed or aborted."""

    @property
    def keeps(self) -> bool:
        """Whether a store keeps the object, so that it is worth completing even without a reader."""
        ...

    @property
    def verifies(self) -> bool:
        """Whether `commit` checks the digest."""
        ...

    @property
    def written(self) -> int:
        """The number of contiguous bytes from the start. Bytes from `put` are only included after `extend`."""
        ...

    async def write(self, chunks: Sequence[bytes]) -> bool:
        """Append bytes. Returns False if they were not written and no more will be, as on a full disk."""
        ...

    async def write_from(self, connection: socket.socket, wanted: int) -> int:
        """Append up to `wanted` bytes from a non-blocking connection. Returns their number, or 0 at its end.

        Raises `BlockingIOError` if no bytes are available, `mirror.core.content.socket_to_file.NoRoomError` if no more
        will be written, and `OSError` if the connection failed. No other task may use or close the connection during
        the call.
        """
        ...

    def take_from(self, connection: socket.socket, wanted: int) -> int:
        """The blocking form of `write_from`, for use in a thread."""
        ...

    async def put(self, chunk: bytes, position: int) -> None:
        """Write bytes at a position beyond `written`, which may leave a gap before them. Raises `OSError`."""
        ...

    async def put_from(self, connection: socket.socket, wanted: int, position: int) -> int:
        """Like `write_from`, but write at `position` as `put` does. Several calls may run at once."""
        ...

    async def extend(self, stop: int) -> bool:
        """Advance `written` to `stop`, over bytes from `put`. Returns False if they cannot be read back."""
        ...

    def reader(self) -> int:
        """Return a new file descriptor for the written bytes, which the caller must close. Requires a `write`."""
        ...

    async def commit(self) -> bool:
        """Verify and keep the object. Returns whether it is in the store. Raises `CorruptError` for wrong bytes."""
        ...

    async def abort(self) -> None:
        """Discard the object and free its space. Does nothing after `commit`."""
        ...


class Holdings(Source, Protocol):
    """The read-only part of a store, which is all that a pull needs."""

    @property
    def keeps(self) -> bool:
        """Whether the store keeps the objects that pass through the agent."""
        ...


class Store(Holdings, Notebook, Protocol):
    """This node's own content."""

    def watch(self) -> AsyncGenerator[list[StoreEvent], None]:
        """Yield the store's content, and then every change, in batches. The first batch is the complete listing.

        The stream never ends by itself. It survives restarts of the runtime behind the store, and after missing events
        it yields the difference from its last state. Each object or tag is reported once when it appears and once when
        it disappears. In a very large batch, the newest come last. Only one watcher is allowed at a time.
        """
        ...

    @property
    def answering_since(self) -> float | None:
        """Since when (`time.monotonic`) the runtime that commits to this store has been responding, or None."""
        ...

    async def origins(self, digest: Digest) -> frozenset[Repository]:
        """Return the repositories that an object is known to come from. The set is empty if unknown or absent.

        Raises `UnavailableError` if that cannot be determined now.
        """
        ...

    async def referring(self, subject: Digest) -> Mapping[Digest, bytes]:
        """Return the stored manifests that have this `subject`, with their bytes. See `mirror.stores.referring`."""
        ...

    async def ingest(self, request: Request, size: int) -> Ingest | None:
        """Start to store an object of `size` bytes that passes through. Returns None if the store declines it."""
        ...

    async def remember(self, request: Request, digest: Digest) -> None:
        """Record that the registry resolved the request's tag to `digest`. Stores that keep nothing ignore this."""
        ...
