"""Notices that containerd has discarded new layers, so that the log, `doctor` and a metric can report it.

With `discard_unpacked_layers`, containerd deletes a layer after unpacking it, unless the agent has pinned it
(`mirror.stores.containerd.pins`). This node then cannot serve the layer. Pulls still succeed, so an operator would not
notice.

A layer counts as discarded if both of these conditions hold:

- It vanished within about `RECENT_S` of its arrival, and a recent manifest that lists it is still there.
- The manifest has no label that refers to the layer. containerd adds such a label for each layer that it wants to keep.
  The label is checked because failed and repeated pulls can meet the first condition too.
"""

import asyncio
import logging
import math
import time
from collections import OrderedDict
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.errors import SourceError
from mirror.core.oci import DOCKER_MANIFEST, OCI_MANIFEST, manifest_media_type
from mirror.stores import ContentAdded, ContentRemoved
from mirror.stores.containerd.connection import connect

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path
    from typing import NoReturn

    from mirror.core.oci import Digest
    from mirror.stores import StoreEvent
    from mirror.stores.containerd.content import ContentDirectory

RECENT_S: Final = 3600.0
"""How long a new object is remembered. A pull and its unpacking may take this long."""

RECOVERY_S: Final = 120.0
"""How long after a new pull the problem stops being reported, provided that no further layer is discarded."""

SETTLE_S: Final = 5.0
"""The delay between a layer's removal and the check, in which a garbage collection may delete the manifest too."""

MANIFEST_BYTES_MAX: Final = 64 * 1024
"""The size of the largest object that is read as a possible manifest. A manifest of 100 layers has about 20 kB."""

VANISHED_MAX: Final = 1000
"""The maximum number of vanished objects that wait for a check. One discarded layer is enough for a report."""

_MANIFESTS: Final = (OCI_MANIFEST, DOCKER_MANIFEST)
_CONFIG_LABEL: Final = "containerd.io/gc.ref.content.config"
_log = logging.getLogger(__name__)


class Discards:
    """Detects discarded layers. Pass the store's events to `note`, and run `run` as a task.

    `why` takes a layer's digest and returns the reason why that layer was not pinned. If it returns an empty string,
    the layer is ignored.
    """

    def __init__(
        self, socket: Path, namespaces: Sequence[str], content: ContentDirectory, why: Callable[[Digest], str]
    ) -> None:
        self._socket = socket
        self._namespaces = tuple(namespaces)
        self._content = content
        self._why = why
        self._reason = ""
        self._recovered_at = math.inf  # when `reason` becomes empty again
        self._arrived: OrderedDict[Digest, float] = OrderedDict()  # the oldest first
        self._vanished: set[Digest] = set()
        self._woken = asyncio.Event()

    @property
    def reason(self) -> str:
        """Why this node has lost layers of its latest pulls; empty if it has not."""
        return self._reason if time.monotonic() < self._recovered_at else ""

    def note(self, batch: Sequence[StoreEvent]) -> None:
        """Record the objects that arrived or vanished. Do not pass the initial listing, whose objects are not new."""
        now = time.monotonic()
        while now - next(iter(self._arrived.values()), now) > RECENT_S:
            self._arrived.popitem(last=False)
        for event in batch:
            match event:
                case ContentAdded(digest):
                    self._arrived[digest] = now
                    self._vanished.discard(digest)
                    self._recovered_at = min(self._recovered_at, now + RECOVERY_S)
                case ContentRemoved(digest) if self._arrived.pop(digest, None) and len(self._vanished) < VANISHED_MAX:
                    self._vanished.add(digest)
                    self._woken.set()
                case _:
                    pass

    async def run(self) -> NoReturn:
        """Check the objects that vanish, until cancelled."""
        while True:
            await self._woken.wait()
            await asyncio.sleep(SETTLE_S)
            self._woken.clear()
            reasons = {str(digest): reason for digest in self._vanished if (reason := self._why(digest))}
            self._vanished.clear()
            if reasons and (layers := await self._discarded(set(reasons))):
                reason = reasons[min(layers)]
                if not self.reason and reason != self._reason:
                    _log.warning(
                        "containerd discards layers after unpacking them (discard_unpacked_layers), and this node "
                        "cannot keep them for other nodes: %s",
                        reason,
                    )
                self._reason = reason
                self._recovered_at = math.inf

    async def _discarded(self, vanished: set[str]) -> set[str]:
        """Return digests in `vanished` that containerd discarded on purpose, or an empty set.

        The search stops at the newest manifest that shows a discard, so the result has only layers of that manifest.
        """
        for digest in list(reversed(self._arrived)):
            with suppress(SourceError):
                data = await self._content.read(digest, MANIFEST_BYTES_MAX)
                layers = {gone for gone in vanished if gone.encode() in data}
                if layers and manifest_media_type(data) in _MANIFESTS and await self._omits(digest, layers):
                    return layers
        return set()

    async def _omits(self, manifest: Digest, layers: set[str]) -> bool:
        """Whether a manifest's labels refer to its config and to none of these layers. Raises `UnavailableError`.

        The label for the config is required because a manifest without any labels says nothing about its layers.
        """
        async with connect(self._socket) as containerd:
            found = [await containerd.content_labels(namespace, manifest) for namespace in self._namespaces]
        return any(_CONFIG_LABEL in labels and layers.isdisjoint(labels.values()) for labels in found)
