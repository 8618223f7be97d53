"""Notices when containerd stores its content somewhere else than the directory that the agent reads.

containerd commits an image's manifest before it creates the image record. So a tag whose manifest is not in the
directory shows that the directory is wrong: containerd's `root` has moved, or `containerd_content_dir` is mistaken.
The agent follows a move by itself. It cannot correct a directory that the operator set, and reports that instead.
"""

from __future__ import annotations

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
    from mirror.stores.containerd.connection import Absence
    from mirror.stores.containerd.content import ContentDirectory

SETTLE_S: Final = 1.0
"""How long events are collected before one check. A pull or a garbage collection causes many."""
IMAGES_NAMED_MAX: Final = 5

log = logging.getLogger(__name__)


class RootWatch:
    """Watches one content directory. `note` takes the store's events, and `run` does the work.

    With `follow`, containerd chose the directory and is asked again when content goes missing.
    """

    def __init__(self, socket: Path, content: ContentDirectory, absence: Absence, *, follow: bool) -> None:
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
            elif isinstance(event, ContentRemoved) and self._follow:  # `mv` takes all content away at once
                self._woken.set()

    async def run(self) -> NoReturn:
        """Follow a move, or log that the directory is wrong, until cancelled."""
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


async def ask_directory(socket: Path, absence: Absence) -> Path:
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
