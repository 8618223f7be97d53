"""Measures how much of an image has arrived, for the progress of a prefetch job.

A runtime does not report the progress of a pull. So the progress is the size of the blobs that this node has, plus the
bytes of other blobs that the agent has sent so far. If the runtime bypasses the mirror, a layer is counted only once it
is complete.
"""

from typing import TYPE_CHECKING, NamedTuple

from mirror.core.content.image_objects import image_objects

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from mirror.core.content.source import Source
    from mirror.core.observability.entry import Entry
    from mirror.core.oci import Digest, Reference, Repository


class Arrived(NamedTuple):
    """The progress of an image, in bytes of its compressed layers and its configuration."""

    done: int
    total: int


class Arrivals:
    """Measures the progress of one image at a time.

    - `meaning` returns the digest that a name last resolved to, or None.
    - `holds` returns whether this node has an object.
    - `running` returns the responses that the agent is sending.
    """

    def __init__(
        self,
        store: Source,
        meaning: Callable[[Repository, Reference], Digest | None],
        holds: Callable[[Digest], bool],
        running: Callable[[], Iterable[Entry]],
    ) -> None:
        self._store = store
        self._last_digest = meaning
        self._holds = holds
        self._running = running
        self.objects: Collection[Digest] = ()
        """The blobs of the image that was measured last."""

    async def look(self, repository: Repository, reference: Reference) -> Arrived | None:
        """Return the progress of an image, or None if its manifest has not arrived yet."""
        self.objects = ()
        root = self._last_digest(repository, reference)
        sizes = await image_objects(self._store, root) if root else None
        if sizes is None:
            return None
        self.objects = sizes.keys()
        sent = {each.digest: each.bytes for each in self._running() if each.face == "client"}
        done = sum(
            size if self._holds(digest) else min(size, sent.get(str(digest), 0)) for digest, size in sizes.items()
        )
        return Arrived(done, sum(sizes.values()))
