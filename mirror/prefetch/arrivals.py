"""How much of an image has come, as the agent sees it: what the node has, and what its client face gives now.

A runtime tells nothing about a pull that goes on. If it pulls past the mirror, layers count only when they are whole.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from mirror.core.content.image_objects import image_objects

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from mirror.core.content.source import Source
    from mirror.core.observability.journal import Entry
    from mirror.core.oci import Digest, Reference, Repository


class Arrived(NamedTuple):
    """Bytes of an image's layers and configuration, compressed as they are."""

    done: int
    total: int


class Arrivals:
    """Looks at one image at a time.

    `meaning` tells what a name was last known to mean, `holds` whether this node has an object, and `running` are the
    answers that are being given.
    """

    def __init__(
        self,
        store: Source,
        meaning: Callable[[Repository, Reference], Digest | None],
        holds: Callable[[Digest], bool],
        running: Callable[[], Iterable[Entry]],
    ) -> None:
        self._store = store
        self._meaning = meaning
        self._holds = holds
        self._running = running
        self.objects: Collection[Digest] = ()
        """The blobs of the image that was last looked at."""

    async def look(self, repository: Repository, reference: Reference) -> Arrived | None:
        """How far an image is; None while its manifest has not come."""
        self.objects = ()
        root = self._meaning(repository, reference)
        sizes = await image_objects(self._store, root) if root else None
        if sizes is None:
            return None
        self.objects = sizes.keys()
        moving = {each.digest: each.bytes for each in self._running() if each.face == "client"}
        done = sum(
            size if self._holds(digest) else min(size, moving.get(str(digest), 0)) for digest, size in sizes.items()
        )
        return Arrived(done, sum(sizes.values()))
