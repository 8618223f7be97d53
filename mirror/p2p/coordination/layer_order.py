"""Keeps the nodes of a chain on the same layers at the same time, in whichever order their runtimes request them.

containerd 2 downloads three layers at a time, and picks different ones on each node. A node that is late for a layer
has to get it from a node whose link is busy with the next one, and all nodes behind it wait. So an agent also downloads
a layer that its runtime has skipped, if a neighbour in the chain is downloading that layer now. A node that pulls alone
downloads nothing extra. Neither does a node whose runtime requests layers in order: it is only behind, and one more
layer would delay all its followers.

The agent fetches at most two such layers of an image, only if the spool can hold them, and never with `verify =
"always"`. It drops a layer that the runtime does not request.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final

from mirror.core.errors import SourceError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterable
    from contextlib import AbstractAsyncContextManager

    from mirror.core.oci import Digest, Repository
    from mirror.p2p.coordination.messages import Part

    Take = Callable[[Digest], AbstractAsyncContextManager[None]]

PAUSES_S: Final = (0.2, 0.3, 0.6)
"""The pauses before each poll of the neighbours, after the runtime has requested a layer. Their runtimes choose at
about the same time.
"""
LAYERS_MAX: Final = 2
"""The maximum number of layers per poll, and of extra downloads per image. The orders differ mostly at the start."""
NEIGHBOURS_MAX: Final = 2
KEEP_S: Final = 1.0
"""How often the agent checks whether the runtime may still request a layer that was downloaded for it."""
IMAGES_MAX: Final = 256


@dataclass(slots=True)
class _Image:
    registry: str
    left: dict[Digest, int]  # layers that are neither requested nor downloaded, with their positions in the manifest
    reached: int = 0
    takes_left: int = LAYERS_MAX
    asked: set[Digest] = field(default_factory=set)
    taken: set[Digest] = field(default_factory=set)
    polling: asyncio.Task[None] | None = None

    def skipped(self) -> list[Digest]:
        """Return the first layers that come before a requested one in the manifest."""
        first = islice(self.left.items(), LAYERS_MAX if self.takes_left else 0)
        return [digest for digest, position in first if position < self.reached]


class InStep:
    """Tracks the last image of each repository, while `chains` says that this zone uses chains.

    `own_part` reports what this node is doing with a layer, and `part_of` what a member is doing. An extra layer is
    downloaded only while this node has fewer downloads than upload `slots`.
    """

    def __init__(
        self,
        own_part: Callable[[str, Digest], Part],
        part_of: Callable[[str, str, Digest], Awaitable[Part | None]],
        *,
        slots: int,
        chains: Callable[[], bool],
    ) -> None:
        self._own_part = own_part
        self._part_of = part_of
        self._slots = slots
        self._chains = chains
        self._images: OrderedDict[Repository, _Image] = OrderedDict()
        self._tasks: set[asyncio.Task[None]] = set()

    def expect(self, repository: Repository, layers: Iterable[Digest]) -> None:
        """Record that a runtime received a manifest with these large layers, which this node lacks."""
        self._images[repository] = _Image(
            repository.registry, {digest: position for position, digest in enumerate(layers)}
        )
        self._images.move_to_end(repository)
        if len(self._images) > IMAGES_MAX:
            self._images.popitem(last=False)

    def asked(self, repository: Repository, digest: Digest, take: Take) -> None:
        """Record that a runtime requested a blob. `take` downloads another layer, and keeps it until its block ends."""
        image = self._images.get(repository)
        if image is None or not (digest in image.left or digest in image.taken):
            return
        image.reached = max(image.reached, image.left.pop(digest, 0))
        image.taken.discard(digest)
        image.asked.add(digest)
        if image.polling is not None:
            image.polling.cancel()
        image.polling = self._spawn(self._poll_neighbours(image, take)) if image.skipped() and self._chains() else None

    async def aclose(self) -> None:
        """Stop all extra downloads, and release their layers."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _poll_neighbours(self, image: _Image, take: Take) -> None:
        for pause_s in PAUSES_S:
            await asyncio.sleep(pause_s)
            coming = self._coming(image, image.asked | image.taken)
            if len(coming) < self._slots and (digest := await self._find_taken(image, _neighbours(coming))):
                del image.left[digest]
                image.takes_left -= 1
                image.taken.add(digest)
                self._spawn(self._keep(image, digest, take))

    async def _find_taken(self, image: _Image, neighbours: list[str]) -> Digest | None:
        """Return the first skipped layer that one of the neighbours is downloading."""
        for digest in image.skipped():
            parts = await asyncio.gather(*(self._part_of(name, image.registry, digest) for name in neighbours))
            if any(part is not None and part.taking for part in parts):
                return digest
        return None

    async def _keep(self, image: _Image, digest: Digest, take: Take) -> None:
        with suppress(SourceError, OSError):  # the runtime gets the error when it requests the layer
            async with take(digest):
                while digest in image.taken and self._coming(image, image.asked):  # noqa: ASYNC110 (no event tells it)
                    await asyncio.sleep(KEEP_S)

    def _coming(self, image: _Image, layers: Iterable[Digest]) -> list[Part]:
        return [part for digest in layers if (part := self._own_part(image.registry, digest)).taking]

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def _neighbours(coming: Iterable[Part]) -> list[str]:
    names = dict.fromkeys(name for part in coming for name in (part.giver, *part.readers) if name)
    return list(islice(names, NEIGHBOURS_MAX))
