"""Notices when containerd stores its content somewhere else than the directory that the agent reads.

containerd commits an image's manifest before it creates the image record. So if a tag's manifest is not in the
directory, the agent is reading the wrong directory: containerd's `root` has moved, or the setting
`containerd_content_dir` is mistaken. If that setting is empty, the agent asks containerd for its directory and switches
to it. If the setting has a value, or containerd names the same directory, the agent logs a warning.
"""

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError
from mirror.stores import ContentRemoved, TagRemoved, TagSet
from mirror.stores.containerd.connection import connect

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path
    from typing import NoReturn

    from mirror.core.oci import Digest
    from mirror.stores import StoreEvent
    from mirror.stores.containerd.connection import ReconnectBackoff
    from mirror.stores.containerd.content import ContentDirectory

SETTLE_S: Final = 1.0
"""How long events are collected before one check, because a pull or a garbage collection causes many events."""
IMAGES_NAMED_MAX: Final = 5
"""The maximum number of image names in `RootWatch.unseen_images`."""

log = logging.getLogger(__name__)


class RootWatch:
    """Checks that the agent reads the right content directory. Pass the store's events to `note`; run `run` as a task.

    `follow` is true if the directory's path came from containerd and not from a setting. containerd is then asked for
    the path again whenever content is missing or deleted. `absence` paces the retries while containerd does not answer.
    """

    def __init__(self, socket: Path, content: ContentDirectory, absence: ReconnectBackoff, *, follow: bool) -> None:
        self._socket = socket
        self._content = content
        self._absence = absence
        self._follow = follow
        self._missing: dict[str, Digest] = {}
        self._woken = asyncio.Event()

    @property
    def unseen_images(self) -> list[str]:
        """Some images that containerd has and whose manifests are not in the directory."""
        return [name for name, digest in self._missing.items() if self._content.lacks(digest)][:IMAGES_NAMED_MAX]

    def note(self, batch: Sequence[StoreEvent]) -> None:
        """Record new tags and deleted content."""
        for event in batch:
            if isinstance(event, TagSet | TagRemoved):
                name = f"{event.repository}:{event.tag}"
                self._missing.pop(name, None)
                if isinstance(event, TagSet) and not self._content.has(event.digest):
                    self._missing[name] = event.digest
                    self._woken.set()
            elif isinstance(event, ContentRemoved) and self._follow:
                # A directory that was moved away looks like deleted content.
                self._woken.set()

    async def run(self) -> NoReturn:
        """Switch to the new directory after a move, or log once that the directory is wrong. Runs until cancelled."""
        logged = False
        while True:
            await self._woken.wait()
            await asyncio.sleep(SETTLE_S)
            self._woken.clear()
            self._missing = {name: digest for name, digest in self._missing.items() if not self._content.has(digest)}
            if self._follow and (path := await ask_directory(self._socket, self._absence)) != self._content.path:
                log.info("containerd's content has moved to %s", path)
                self._content.move(path)
            elif not logged and (unseen := self.unseen_images):
                logged = True
                log.warning(
                    "containerd has %s, but its content is not in %s, so this node cannot share it; check "
                    "containerd_content_dir (in the chart: containerd.contentDir)",
                    unseen[0],
                    self._content.path,
                )


async def ask_directory(socket: Path, absence: ReconnectBackoff) -> Path:
    """Where containerd stores its content. Waits until containerd answers."""
    while True:
        try:
            async with connect(socket) as containerd:
                directory = await containerd.content_directory()
        except UnavailableError as reason:
            await absence.wait(reason)
        else:
            absence.over()
            return directory
