"""Watches an OCI layout directory with inotify. Without inotify, it lists the directory every `RESCAN_INTERVAL_S`."""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from asyncinotify import Inotify, Mask

from mirror.core.threads import NoThreadError, in_thread
from mirror.stores.blob_files import digest_of

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Collection

    from mirror.core.oci import Digest
    from mirror.stores import StoreEvent
    from mirror.stores.layout_files import LayoutFiles

THREAD_RETRY_S: Final = 1.0
"""The pause before the directory is watched again after no thread could be started."""
RESCAN_INTERVAL_S: Final = 60.0
"""How often the directory is listed if inotify is unavailable."""

_CHANGES: Final = Mask.MOVED_TO | Mask.MOVED_FROM | Mask.CLOSE_WRITE | Mask.DELETE | Mask.ONLYDIR
_log = logging.getLogger("mirror.stores.oci_layout")


@dataclass(slots=True)
class LayoutWatcher:
    """Reports the store's events, and has it look at each file that another program changes."""

    _files: LayoutFiles
    _stored: Collection[Digest]
    _recheck: Callable[[Digest], Awaitable[None]]
    _reread_index: Callable[[], Awaitable[None]]
    is_running: bool = False
    _events: list[StoreEvent] = field(default_factory=list)
    _has_events: asyncio.Event = field(default_factory=asyncio.Event)

    async def watch(self, listing: list[StoreEvent]) -> AsyncGenerator[list[StoreEvent]]:
        self.is_running = True
        self._events = listing
        follower = asyncio.create_task(self._follow())
        follower.add_done_callback(lambda _: self._has_events.set())
        try:
            while not follower.done():
                batch = self._events
                self._events = []
                self._has_events.clear()
                yield batch
                await self._has_events.wait()
            follower.result()
        finally:
            self.is_running = False
            follower.cancel()
            await asyncio.wait([follower])

    def notify(self, event: StoreEvent) -> None:
        if self.is_running:
            self._events.append(event)
            self._has_events.set()

    async def _follow(self) -> None:
        """Watch the directory with inotify. If events are lost, list the directory to find the changes."""
        while True:
            try:
                with Inotify() as inotify:
                    for directory in (self._files.path, *self._files.blobs):
                        inotify.add_watch(directory, _CHANGES)
                    await self._rescan()
                    await self._read_events(inotify)
            except NoThreadError:
                await asyncio.sleep(THREAD_RETRY_S)
            except OSError as error:
                _log.warning("cannot watch %s (%s), so it is polled instead", self._files.path, error)
                with suppress(NoThreadError):
                    await self._rescan()
                await asyncio.sleep(RESCAN_INTERVAL_S)

    async def _read_events(self, inotify: Inotify) -> None:
        async for event in inotify:
            if event.mask & (Mask.Q_OVERFLOW | Mask.IGNORED):
                return
            if event.path == self._files.index:
                await self._reread_index()
            elif event.path is not None and event.path.parent in self._files.blobs:
                digest = digest_of(event.path.parent.name, event.path.name)
                if digest is not None:
                    await self._recheck(digest)

    async def _rescan(self) -> None:
        found = {blob.digest: blob for blob in await in_thread(self._files.listing)}
        differing = [digest for digest in self._stored if digest not in found]
        differing += [digest for digest in found if digest not in self._stored]
        for digest in differing:
            await self._recheck(digest)
        await self._reread_index()
