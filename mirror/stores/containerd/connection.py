"""Connections to a containerd, and the time that it is away.

gRPC takes 12 MB and a tenth of a second of CPU to load. So a thread does it when containerd is first asked, while the
agent answers already.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import asynccontextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError
from mirror.core.threads import in_thread_or_here

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator
    from pathlib import Path

    from mirror.stores.containerd.client import Containerd

RETRY_S_MIN: Final = 0.1
RETRY_S_MAX: Final = 2.0
"""Pauses between tries to reach a containerd that is away: doubled each time, from the least to the most."""

_log = logging.getLogger("mirror.stores.containerd.client")


@asynccontextmanager
async def connect(socket: Path) -> AsyncGenerator[Containerd, None]:
    """A connection to the containerd that listens at `socket`; whether one does, the first call tells.

    Raises `UnavailableError` when no file descriptor is left to load gRPC with.
    """
    try:
        client = await in_thread_or_here(import_module, "mirror.stores.containerd.client")
    except (ImportError, OSError) as error:
        raise UnavailableError(f"containerd cannot be asked now: {error}") from error
    async with client.connect(socket) as containerd:
        yield containerd


class Absence:
    """The time that a containerd is away: told once in the log, however many wait for it."""

    def __init__(self, socket: Path) -> None:
        self._socket = socket
        self._pause_s = 0.0

    async def wait(self, reason: UnavailableError) -> None:
        """Pause before the next try, longer each time."""
        if not self._pause_s:
            _log.warning("%s: %s; trying again until it answers", self._socket, reason)
        self._pause_s = min(max(2 * self._pause_s, RETRY_S_MIN), RETRY_S_MAX)
        await asyncio.sleep(self._pause_s)

    def over(self) -> None:
        """containerd answered; may be called also when it was never away."""
        if self._pause_s:
            _log.info("%s: containerd answers", self._socket)
        self._pause_s = 0.0
