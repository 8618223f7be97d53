"""While nothing is pinned: releases what an earlier run pinned, and warns once if containerd discards layers.

With `discard_unpacked_layers` this node cannot serve any complete image, and nothing else would show that. The sign is
a layer that vanishes soon after it arrived while its manifest stays. Failed and repeated pulls can look the same, so
the manifest's labels decide: containerd keeps a layer by a label that refers to it, and omits the label to discard it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import OrderedDict
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.errors import SourceError, UnavailableError
from mirror.oci import DOCKER_MANIFEST, OCI_MANIFEST, manifest_media_type
from mirror.stores import ContentAdded, ContentRemoved
from mirror.stores.containerd.connection import connect
from mirror.stores.containerd.pins import LEASE

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path
    from typing import NoReturn

    from mirror.oci import Digest
    from mirror.stores import StoreEvent
    from mirror.stores.containerd.connection import Absence
    from mirror.stores.containerd.content import ContentDirectory

RECENT_S: Final = 600.0
"""How long after its arrival an object is remembered: a pull with its unpacking may take as long."""

SETTLE_S: Final = 5.0
"""How long a garbage collection may take to delete the manifest too, if it does."""

MANIFEST_BYTES_MAX: Final = 64 * 1024
"""What is larger is not looked at: a manifest of 100 layers has 20 kB."""

VANISHED_MAX: Final = 1000
"""How many vanished objects are remembered until they are looked at; more would say nothing new."""

_MANIFESTS: Final = (OCI_MANIFEST, DOCKER_MANIFEST)
_CONFIG_LABEL: Final = "containerd.io/gc.ref.content.config"
_log = logging.getLogger(__name__)


class Unpinned:
    """Has what `mirror.stores.containerd.pins.Pins` has: `note` says what happens; `keep` does the work."""

    def __init__(self, socket: Path, namespaces: Sequence[str], content: ContentDirectory, absence: Absence) -> None:
        self._socket = socket
        self._namespaces = tuple(namespaces)
        self._content = content
        self._absence = absence
        self._arrived: OrderedDict[Digest, float] = OrderedDict()  # the oldest first
        self._vanished: set[Digest] = set()
        self._woken = asyncio.Event()

    def note(self, batch: Sequence[StoreEvent]) -> None:
        """Take note of what arrived and what vanished; the listing at the start is no arrival."""
        now = time.monotonic()
        while now - next(iter(self._arrived.values()), now) > RECENT_S:
            self._arrived.popitem(last=False)
        for event in batch:
            match event:
                case ContentAdded(digest):
                    self._arrived[digest] = now
                    self._vanished.discard(digest)
                case ContentRemoved(digest) if self._arrived.pop(digest, None) and len(self._vanished) < VANISHED_MAX:
                    self._vanished.add(digest)
                    self._woken.set()
                case _:
                    pass

    async def keep(self) -> NoReturn:
        """Release what an earlier run pinned, then look out for lost layers until cancelled."""
        await self._release()
        told = False
        while True:
            await self._woken.wait()
            await asyncio.sleep(SETTLE_S)
            self._woken.clear()
            vanished, self._vanished = self._vanished, set()
            if not told and await self._were_discarded(vanished):
                told = True
                _log.warning(
                    "containerd discards layers after unpacking them (discard_unpacked_layers), so this node cannot "
                    "serve them to others; turn that off, or set containerd_pin_bytes_max to keep the newest"
                )

    async def _release(self) -> None:
        while True:
            try:
                async with connect(self._socket) as containerd:
                    for namespace in self._namespaces:
                        await containerd.delete_lease(namespace, LEASE, collect=True)
            except UnavailableError as reason:
                await self._absence.wait(reason)
            else:
                self._absence.over()
                return

    async def _were_discarded(self, vanished: set[Digest]) -> bool:
        """Whether a recent manifest names a vanished layer, and containerd did not mean to keep that layer."""
        for digest in list(self._arrived):
            with suppress(SourceError):
                data = await self._content.read(digest, MANIFEST_BYTES_MAX)
                layers = {str(gone) for gone in vanished if str(gone).encode() in data}
                if layers and manifest_media_type(data) in _MANIFESTS and await self._omits(digest, layers):
                    return True
        return False

    async def _omits(self, manifest: Digest, layers: set[str]) -> bool:
        """Whether a manifest's labels refer to its config and to none of these layers. Raises `UnavailableError`."""
        async with connect(self._socket) as containerd:
            found = [await containerd.content_labels(namespace, manifest) for namespace in self._namespaces]
        return any(_CONFIG_LABEL in labels and layers.isdisjoint(labels.values()) for labels in found)
