"""Finds the pinned files whose damage fails a pull.

containerd does not download an object that it has. It would delete a damaged one after the failed pull, but a pin
prevents that. So a pinned file is hashed when containerd opens it for a second attempt (`mirror.stores.retries`). If it
is damaged, the content directory withdraws it, which releases its pin before the third attempt.

inotify shows the attempts. The agent's own requests would not: a pull may bypass the agent, and containerd requests
no layer that a new image shares with a pinned one.

Until a pull reveals the damage, the node advertises the file, and the outage check counts it as a copy.

A staged image is not pinned. Its damaged file can fail pulls for up to an hour.
"""

import asyncio
import heapq
import logging
import time
from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Final

from asyncinotify import Inotify, Mask

from mirror.core.background_tasks import BackgroundTasks
from mirror.core.threads import in_thread, in_thread_or_here
from mirror.core.ticks import to_tick
from mirror.stores import TagSet
from mirror.stores.blob_files import digest_of
from mirror.stores.inventory import take_inventory
from mirror.stores.retries import Retries

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path
    from typing import NoReturn

    from mirror.core.oci import Digest
    from mirror.stores import StoreEvent
    from mirror.stores.containerd.content import ContentDirectory
    from mirror.stores.containerd.pin_order import Pin

POLL_INTERVAL_S: Final = 1.0
"""How often the events are read. Waiting for each one would wake the agent for every blob that it serves."""
NEIGHBOURS_MAX: Final = 64
"""How many of the pins that were written closest in time to a damaged one are hashed too.

A power cut damages several files of an image, but an attempt ends at the first.
"""
PULLED_MAX: Final = 64
"""The maximum number of successful pulls that are noted between two polls."""
EVENTS_MAX: Final = 16_384
"""The maximum number of events in one poll. By default, the kernel queues no more."""

_ALGORITHM: Final = "sha256"
_log = logging.getLogger(__name__)


class DamagedPins:
    """Checks the files of the `pinned` objects. Pass the store's events to `note`, and run `run` as a task."""

    def __init__(self, content: ContentDirectory, pinned: Callable[[], Mapping[Digest, Pin]]) -> None:
        self._content = content
        self._pinned = pinned
        self._retries = Retries()
        self._pulled: deque[Digest] = deque(maxlen=PULLED_MAX)
        self._checks = BackgroundTasks()
        self._has_warned = False

    def note(self, batch: Sequence[StoreEvent]) -> None:
        """Queue the images whose pulls have succeeded."""
        if self._pinned():
            self._pulled.extend(each.digest for each in batch if isinstance(each, TagSet))

    async def run(self) -> NoReturn:
        """Watch the files until cancelled."""
        try:
            while True:
                try:
                    await self._watch(self._content.path)
                except OSError as error:
                    if not self._has_warned:
                        _log.warning("pinned layers cannot be checked for damage now: %s", error)
                    self._has_warned = True
                    await asyncio.sleep(to_tick(POLL_INTERVAL_S))
        finally:
            await self._checks.aclose()

    async def _watch(self, path: Path) -> None:
        """Return when the content directory has moved or was deleted. Raises `OSError`."""
        while not self._pinned():  # noqa: ASYNC110 (the directory need not exist before the first pin)
            await asyncio.sleep(to_tick(POLL_INTERVAL_S))
        inotify = Inotify(cache_size=256, sync_timeout=0)
        try:
            await in_thread(inotify.add_watch, path / "blobs" / _ALGORITHM, Mask.OPEN)
            self._content.opened = set()
            while path == self._content.path:
                await asyncio.sleep(to_tick(POLL_INTERVAL_S))
                events = list(islice(inotify, EVENTS_MAX))
                own = self._content.opened
                self._content.opened = set()
                if any(Mask.IGNORED in each.mask for each in events):
                    return
                for digest in filter(None, {digest_of(_ALGORITHM, str(each.name)) for each in events} - own):
                    if (pin := self._pinned().get(digest)) and self._retries.note(digest, time.monotonic()):
                        self._checks.start(self._check(pin))
                while self._pulled:
                    inventory = await in_thread(take_inventory, self._pulled.pop(), self._content.file)
                    self._retries.forget(inventory.parts)
        finally:
            self._content.opened = None
            await in_thread_or_here(inotify.close)

    async def _check(self, pin: Pin) -> None:
        await self._content.verify(pin.digest)
        if self._content.is_damaged(pin.digest):
            others = (each for each in self._pinned().values() if each.digest != pin.digest)
            for other in heapq.nsmallest(
                NEIGHBOURS_MAX, others, lambda each: abs(each.committed_at - pin.committed_at)
            ):
                await self._content.verify(other.digest)
