"""The class that earlier releases ran while pins were off. `Pins` now does that with a limit of 0."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.stores.containerd import discards
from mirror.stores.containerd.pins import Pins

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from mirror.stores.containerd.connection import ReconnectBackoff
    from mirror.stores.containerd.content import ContentDirectory

MANIFEST_BYTES_MAX = discards.MANIFEST_BYTES_MAX
RECENT_S = discards.RECENT_S
SETTLE_S = discards.SETTLE_S
VANISHED_MAX = discards.VANISHED_MAX


class Unpinned(Pins):
    """Releases the layers that an earlier run pinned, and reports when containerd discards layers."""

    def __init__(
        self, socket: Path, namespaces: Sequence[str], content: ContentDirectory, absence: ReconnectBackoff
    ) -> None:
        super().__init__(socket, namespaces, 0, content, absence)
