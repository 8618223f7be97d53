"""Which images the containers of this node use, by what containerd's CRI plugin says, and which of them were here.

Running and ended containers count, as for the kubelet, which deletes no image of either. A container names its image by
the ID; a record of containerd leads from there to the digest of the root, which is the same for all architectures.

The kubelet makes a pod first and then pulls what is missing. So an image that is younger than its container's pod was
waited for, and an older one was there.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError
from mirror.core.oci import Digest, InvalidReferenceError, image_name
from mirror.core.threads import in_thread_or_here
from mirror.p2p.cluster.keys import Use
from mirror.stores.containerd.connection import connect

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
    from pathlib import Path
    from typing import NoReturn

    from mirror.stores.containerd.api.images_pb2 import Image
    from mirror.stores.containerd.client import Containerd
    from mirror.stores.containerd.cri import Container, Cri
    from mirror.stores.containerd.unpacking import Unpacker

NAMESPACE: Final = "k8s.io"
"""Where the CRI plugin has everything."""
LOOK_S_MIN: Final = 10.0
"""The least time between two looks, however often containers come and go."""
LOOK_S_MAX: Final = 300.0
"""How long an event that was missed is missed."""
SETTLE_S: Final = 0.5
"""A container is listed a moment after the event that tells of it."""
RETRY_S_MIN: Final = 2.0
RETRY_S_MAX: Final = 300.0


class ImagesInUse:
    """Looks when containers come and go. `used` is told all images in use each time.

    `started` is told of each new container whether its image was here before its pod. In another `namespace` than that
    of pods, containerd's own records of containers count.
    """

    def __init__(
        self,
        socket: Path,
        used: Callable[[frozenset[Use]], None],
        started: Callable[[bool], None],
        namespace: str = NAMESPACE,
    ) -> None:
        self._namespace = namespace
        self._known: dict[str, Use] = {}
        self._socket = socket
        self._used = used
        self._started = started
        self._seen: set[str] | None = None
        self._pause_s = RETRY_S_MIN

    async def run(self) -> NoReturn:
        """Look until cancelled. A containerd that is away is waited for; the store's watch tells of it."""
        while True:
            with suppress(UnavailableError, ImportError, OSError):  # no file descriptor is left to load it with, say
                async with connect(self._socket) as containerd:
                    if self._namespace == NAMESPACE:
                        client = await in_thread_or_here(import_module, "mirror.stores.containerd.cri")
                        async with client.connect(self._socket) as runtime:
                            await self._watch(containerd, partial(self._look, containerd, runtime))
                    else:
                        client = await in_thread_or_here(import_module, "mirror.stores.containerd.unpacking")
                        async with client.connect(self._socket, self._namespace) as records:
                            await self._watch(containerd, partial(self._look_at_records, containerd, records))
            await asyncio.sleep(self._pause_s)
            self._pause_s = min(2 * self._pause_s, RETRY_S_MAX)  # one without the CRI plugin never answers

    async def _watch(self, containerd: Containerd, look: Callable[[], Awaitable[None]]) -> None:
        changed = asyncio.Event()
        events = asyncio.create_task(_note_events(containerd, self._namespace, changed))
        events.add_done_callback(lambda _: changed.set())
        try:
            while not events.done():
                await look()
                await asyncio.sleep(LOOK_S_MIN)
                with suppress(TimeoutError):
                    await asyncio.wait_for(changed.wait(), LOOK_S_MAX)
                    changed.clear()  # before the pause: an event during it is too recent for this look
                    await asyncio.sleep(SETTLE_S)
        finally:
            events.cancel()
            await asyncio.gather(events, return_exceptions=True)

    async def _look(self, containerd: Containerd, runtime: Cri) -> None:
        containers = await runtime.containers()
        self._pause_s = RETRY_S_MIN
        new = [each for each in containers if self._seen is not None and each.id not in self._seen]
        images = await containerd.images(NAMESPACE) if containers else []
        for was_here in found_here(new, await runtime.pods() if new else {}, images):
            self._started(was_here)
        self._seen = {each.id for each in containers}
        self._used(uses(containers, images))

    async def _look_at_records(self, containerd: Containerd, records: Unpacker) -> None:
        """A record has only the image's name. It counts as what it meant at first sight: the tag may move later."""
        roots = {each.name: each.target.digest for each in await containerd.images(self._namespace)}
        known, self._known = self._known, {}
        for each in await records.containers():
            with suppress(InvalidReferenceError, KeyError):
                self._known[each.id] = known.get(each.id) or Use(
                    image_name(each.image), Digest.parse(roots[each.image])
                )
        self._pause_s = RETRY_S_MIN
        self._used(frozenset(self._known.values()))


async def _note_events(containerd: Containerd, namespace: str, changed: asyncio.Event) -> None:
    async with aclosing(containerd.events("containers", [namespace])) as events:
        async for _ in events:
            changed.set()


def uses(containers: Iterable[Container], images: Sequence[Image]) -> frozenset[Use]:
    """The images that containers use, by the names that their pods have for them."""
    roots, names = _roots(images), dict[Digest, list[str]]()
    for image in images:
        with suppress(InvalidReferenceError):
            if "/" in image.name:
                names.setdefault(Digest.parse(image.target.digest), []).append(image_name(image.name))
    found = set()
    for container in containers:
        if (digest := roots.get(container.image_id)) is None:
            continue
        if name := _named(container):
            found.add(Use(name, digest))
        else:  # before Kubernetes 1.30 it says the ID alone
            known = names.get(digest, [])
            found.update(Use(each, digest) for each in [each for each in known if "@" not in each] or known)
    return frozenset(found)


def found_here(containers: Iterable[Container], pods: Mapping[str, int], images: Iterable[Image]) -> list[bool]:
    """Of each container that is the first in its place, whether its image was on the node before its pod."""
    image_times = {each.name: each.created_at.ToNanoseconds() for each in images}
    return [
        image_times[each.image_id] < pods[each.pod]
        for each in containers
        if not each.restarts and each.image_id in image_times and each.pod in pods
    ]


def _roots(images: Iterable[Image]) -> Mapping[str, Digest]:
    """The roots by image ID, which is the name of a record that the CRI plugin makes."""
    roots = {}
    for image in images:
        if "/" not in image.name:
            with suppress(InvalidReferenceError):
                roots[image.name] = Digest.parse(image.target.digest)
    return roots


def _named(container: Container) -> str | None:
    """The name of its image in the pod's own words, if it is said."""
    for text in container.names:
        if text and not text.startswith("sha256:"):
            with suppress(InvalidReferenceError):
                return image_name(text)
    return None
