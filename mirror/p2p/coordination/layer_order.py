"""Keeps the nodes of a chain on the same layers at the same time, in whichever order their runtimes request them.

containerd 2 downloads three layers at a time, and picks different ones on each node. A node that is late for a layer
has to get it from a node whose link is busy with the next layer, and all nodes behind it in the chain wait.

So an agent downloads an *extra* layer, which its runtime has not requested yet, if both of these hold:

- The runtime has *skipped* the layer, by requesting one that comes later in the manifest.
- A *neighbour* is downloading the layer now. Here that is a member from which this node downloads another layer of the
  image, or to which it uploads one.

A node that pulls alone therefore downloads nothing extra. Neither does a node whose runtime requests layers in order:
that node is merely behind, and one more download would delay all its followers.

The agent fetches at most two extra layers of an image, and only if the spool can hold them. It drops an extra layer if
the runtime does not request it. With `verify = "always"`, it fetches none.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final

from cachetools import FIFOCache

from mirror.core.background_tasks import BackgroundTasks
from mirror.core.errors import SourceError
from mirror.p2p.transfers.early import QUEUE_S_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable
    from contextlib import AbstractAsyncContextManager

    from mirror.core.oci import Digest, Repository
    from mirror.p2p.coordination.messages import Part

    Take = Callable[[Digest], AbstractAsyncContextManager[None]]

PAUSES_S: Final = (0.2, 0.3, 0.6)
"""The pauses before each poll of the neighbours, after the runtime has requested a layer.

They are short because the neighbours' runtimes choose their layers at about the same time.
"""
LAYERS_MAX: Final = 2
"""The maximum number of layers per poll, and of extra downloads per image.

A small number is enough, because the runtimes' orders differ mostly in the first layers.
"""
NEIGHBOURS_MAX: Final = 2
"""The maximum number of neighbours that are polled."""
KEEP_S: Final = 1.0
"""How often the agent checks whether the runtime may still request a layer that was downloaded for it."""
IMAGES_MAX: Final = 256
"""The maximum number of images that are tracked. The oldest is dropped first."""


@dataclass(slots=True)
class _Image:
    """The large layers of one image.

    - `left`: the layers that are neither requested nor started as extra ones, with their positions in the manifest.
    - `reached`: the highest position in the manifest that the runtime has requested.
    - `extra_downloads_left`: how many more extra layers may be downloaded.
    - `asked`: the layers that the runtime has requested.
    - `extra`: the extra layers that were started, and that the runtime has not requested yet.
    - `polling`: the latest task that asks the neighbours which of the skipped layers they are downloading.
    """

    registry: str
    left: dict[Digest, int]
    reached: int = 0
    extra_downloads_left: int = LAYERS_MAX
    asked: set[Digest] = field(default_factory=set)
    extra: set[Digest] = field(default_factory=set)
    polling: asyncio.Task[None] | None = None

    def skipped(self) -> list[Digest]:
        """Return up to `LAYERS_MAX` layers that the runtime has skipped, or none if no extra download is left."""
        first = islice(self.left.items(), LAYERS_MAX if self.extra_downloads_left else 0)
        return [digest for digest, position in first if position < self.reached]


class LayerOrder:
    """Starts the extra downloads. It tracks the most recent image of each repository.

    - `own_part(registry, digest)` returns this node's `Part`: whether it is downloading the layer (`taking`), from
      which member (`giver`), and which members read it from this node (`readers`).
    - `part_of(member, registry, digest)` requests the same from another member.
    - `slots` is the setting `upload_slots`. An extra layer starts only while this node downloads fewer layers of the
      image than that.
    - `chains` says whether this zone uses chains. If it does not, nothing extra is downloaded.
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
        self._images: FIFOCache[Repository, _Image] = FIFOCache(IMAGES_MAX)
        self._tasks = BackgroundTasks()

    def expect(self, repository: Repository, layers: Iterable[Digest]) -> None:
        """Record that a runtime received a manifest with these large layers, which this node lacks."""
        self._images[repository] = _Image(
            repository.registry, {digest: position for position, digest in enumerate(layers)}
        )

    def asked(self, repository: Repository, digest: Digest, take: Take) -> None:
        """Record that a runtime requested a blob, and start polling the neighbours if it has skipped layers.

        `take` returns a context manager that downloads an extra layer, and keeps the layer until it exits.
        """
        image = self._images.get(repository)
        if image is None or not (digest in image.left or digest in image.extra):
            return
        image.reached = max(image.reached, image.left.pop(digest, 0))
        image.extra.discard(digest)
        image.asked.add(digest)
        if image.polling is not None:
            image.polling.cancel()
        if image.skipped() and self._chains():
            image.polling = self._tasks.start(self._poll_neighbours(image, take))

    async def aclose(self) -> None:
        """Stop all extra downloads, and release their layers."""
        await self._tasks.aclose()

    async def _poll_neighbours(self, image: _Image, take: Take) -> None:
        for pause_s in PAUSES_S:
            await asyncio.sleep(pause_s)
            downloading = self._downloading(image, image.asked | image.extra)
            if len(downloading) < self._slots and (
                digest := await self._find_neighbours_layer(image, _neighbours(downloading))
            ):
                del image.left[digest]
                image.extra_downloads_left -= 1
                image.extra.add(digest)
                self._tasks.start(self._keep(image, digest, take))

    async def _find_neighbours_layer(self, image: _Image, neighbours: list[str]) -> Digest | None:
        """Return the first skipped layer that one of the neighbours is downloading."""
        for digest in image.skipped():
            parts = await asyncio.gather(*(self._part_of(name, image.registry, digest) for name in neighbours))
            if any(part is not None and part.taking for part in parts):
                return digest
        return None

    async def _keep(self, image: _Image, digest: Digest, take: Take) -> None:
        """Download an extra layer, and keep it until the runtime requests it or downloads nothing more.

        The request may wait in the runtime's queue behind the layers of other images, for up to `QUEUE_S_MAX`.
        """
        with suppress(SourceError, OSError):  # the runtime gets the error when it requests the layer
            async with take(digest):
                clock = asyncio.get_running_loop().time
                until = clock() + QUEUE_S_MAX
                while digest in image.extra:
                    ahead = self._images.values() if clock() < until else ()
                    if not any(self._downloading(each, each.asked) for each in (image, *ahead)):
                        break
                    await asyncio.sleep(KEEP_S)

    def _downloading(self, image: _Image, layers: Iterable[Digest]) -> list[Part]:
        return [part for digest in layers if (part := self._own_part(image.registry, digest)).taking]


def _neighbours(downloading: Iterable[Part]) -> list[str]:
    """Return the first few members that this node downloads these layers from, or uploads them to."""
    names = dict.fromkeys(name for part in downloading for name in (part.giver, *part.readers) if name)
    return list(islice(names, NEIGHBOURS_MAX))
