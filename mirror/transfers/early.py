"""Small objects are fetched before their client asks for them: it will want what its image's manifest lists.

A runtime downloads few objects at a time, and each costs it the way to the registry and back. So while it takes one,
the small ones behind it come into the transfers of this node, where it finds them. That may begin with the manifest, as
soon as the runtime has been told what its tag means.

What no client asks for in the end is little: few objects are looked at, and none behind as many large ones as keep a
runtime busy.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.errors import SourceError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from mirror.oci import Digest, Repository

EARLY_BYTES_MAX: Final = 1024 * 1024
"""Of a larger object it takes longer to send the bytes than to ask for them."""
AHEAD: Final = 16
"""How many objects are looked at behind the last one that was asked for."""
AT_A_TIME: Final = 3
"""How many objects a runtime downloads at a time; behind so many large ones it comes late."""
SAME_PULL_S: Final = 2.0
"""A manifest that comes again so soon is that of the same pull: first it was fetched early, then asked for."""
IMAGES_MAX: Final = 256
RUNTIMES: Final = ("containerd/", "cri-o/", "docker/")
"""How the names of clients begin that take what a manifest lists. Others may only want to look at it."""


class Image:
    """What an image lists, in the order in which runtimes ask for it; `at` is when that became known."""

    def __init__(self, sizes: Mapping[Digest, int], at: float = 0.0) -> None:
        self.sizes = sizes
        self.at = at
        self._objects = list(sizes.items())
        self._places = {digest: place for place, digest in enumerate(sizes, 1)}
        self._reached = 0  # how many of them lie before the last one that was asked for, with it
        self._begun: set[Digest] = set()

    def asked(self, digest: Digest) -> None:
        """Its client asks for an object."""
        self._begun.add(digest)
        self._reached = max(self._reached, self._places.get(digest, 0))

    def next(self) -> list[Digest]:
        """What is to be fetched now; it counts as begun."""
        large, found = 0, []
        for digest, size in self._objects[self._reached : self._reached + AHEAD]:
            if size > EARLY_BYTES_MAX:
                large += 1
            elif digest not in self._begun:
                found.append(digest)
            if large == AT_A_TIME:
                break
        self._begun.update(found)
        return found


class EarlyFetches:
    """Fetches what the clients of this node will want next; of each repository, what its last manifest lists."""

    def __init__(self) -> None:
        self._images: OrderedDict[Repository, Image] = OrderedDict()
        self._tasks: set[asyncio.Task[None]] = set()

    def expect(
        self, repository: Repository, sizes: Mapping[Digest, int], fetch: Callable[[Digest], Awaitable[None]]
    ) -> None:
        """A client got a manifest that lists these, or is about to."""
        image, now = self._images.get(repository), asyncio.get_running_loop().time()
        if image is None or image.sizes != sizes or now - image.at > SAME_PULL_S:
            self._images[repository] = image = Image(sizes, now)
        self._images.move_to_end(repository)
        if len(self._images) > IMAGES_MAX:
            self._images.popitem(last=False)
        self._begin(image, fetch)

    def asked(self, repository: Repository, digest: Digest, fetch: Callable[[Digest], Awaitable[None]]) -> None:
        """A client asks for an object."""
        if image := self._images.get(repository):
            image.asked(digest)
            self._begin(image, fetch)

    async def aclose(self) -> None:
        """Fetch nothing more."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def begin(self, fetch: Callable[[Digest], Awaitable[None]], digest: Digest) -> None:
        """Fetch one object."""
        task = asyncio.create_task(_try(fetch, digest))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _begin(self, image: Image, fetch: Callable[[Digest], Awaitable[None]]) -> None:
        """All at once, so that their claims travel together (`mirror.herd.batches`)."""
        for digest in image.next():
            self.begin(fetch, digest)


async def _try(fetch: Callable[[Digest], Awaitable[None]], digest: Digest) -> None:
    """Whoever asks for it then hears what is wrong."""
    with suppress(SourceError, OSError):
        await fetch(digest)
