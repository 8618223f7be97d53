"""Runs while pins are turned off. A *pin* keeps containerd from deleting a layer (`mirror.stores.containerd.pins`).

This module releases the layers that an earlier run pinned, and reports when containerd discards layers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from mirror.compat import released
from mirror.core.errors import UnavailableError
from mirror.stores.containerd.connection import connect
from mirror.stores.containerd.discards import Discards
from mirror.stores.containerd.pin_lease import COLLECTING, LEASE, RENEWING

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from pathlib import Path
    from typing import NoReturn

    from mirror.core.oci import Digest
    from mirror.stores import StoreEvent
    from mirror.stores.containerd.connection import ReconnectBackoff
    from mirror.stores.containerd.content import ContentDirectory
else:  # names of the first release
    __getattr__ = released.names_of(__name__)

_REASON: Final = "containerd_pin_bytes_max is 0"


class Unpinned:
    """Takes the place of `mirror.stores.containerd.pins.Pins` while pins are off.

    `absence` is the backoff between attempts to reach containerd.
    """

    def __init__(
        self, socket: Path, namespaces: Sequence[str], content: ContentDirectory, absence: ReconnectBackoff
    ) -> None:
        self._socket = socket
        self._namespaces = tuple(namespaces)
        self._absence = absence
        self._discards = Discards(socket, namespaces, content, lambda _: _REASON)

    @property
    def layers_not_kept(self) -> str:
        """Why this node loses the layers that it pulls; empty if it keeps them."""
        return self._discards.reason

    def note(self, batch: Sequence[StoreEvent]) -> None:
        """Record the objects that arrived or vanished. Do not pass the initial listing, whose objects are not new."""
        self._discards.note(batch)

    def use(self, images: Collection[Digest]) -> None:
        """Ignore the images in use."""

    def refusal(self, sizes: Mapping[Digest, int]) -> str:
        """Why no blob can be pinned."""
        return _REASON

    def holds(self, digests: Collection[Digest]) -> bool:
        """Whether all these blobs are pinned, which is true only if there are none."""
        return not digests

    async def pin(self, digests: Collection[Digest]) -> None:
        """Pin nothing."""

    async def keep(self) -> NoReturn:
        """Release what an earlier run pinned, then watch for lost layers until cancelled."""
        await self._release()
        await self._discards.run()

    async def _release(self) -> None:
        while True:
            try:
                async with connect(self._socket) as containerd:
                    for namespace in self._namespaces:
                        for lease in (COLLECTING, RENEWING, LEASE):
                            await containerd.delete_lease(namespace, lease, collect=True)
            except UnavailableError as reason:
                await self._absence.wait(reason)
            else:
                self._absence.over()
                return
