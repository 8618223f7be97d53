"""Checks an update before this node announces it, because other nodes will download and unpack its image.

An *update* says that containers are changing from one image to another. It is *confirmed* once a node has replaced the
old image. There are two checks of the new image:

- **The runtime has stored the image's manifest.** containerd fetches the manifest only after its image verifiers have
  accepted the image. A confirmed update skips this check, because a container already runs the image.
- **The registry has the image in the repository that the pod names.** Nodes serve a digest under any name, so a pod
  could otherwise pass off its own image as a new version of another one. A tag needs no check, because the registry has
  resolved it. A digest is requested from the registry, unless it was announced or checked before. Only for an
  unconfirmed update does that request have the pod's own Authorization header.
"""

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from cachetools import FIFOCache

from mirror.core.errors import SourceError
from mirror.core.oci import Digest, parse_image_name
from mirror.p2p.cluster.keys import content_key

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

    from gossip import Node
    from mirror.core.oci import Repository
    from mirror.p2p.cluster.image_updates import Update
    from mirror.p2p.cluster.keys import Use
    from mirror.prefetch.public import PublicImages

CHECK_S_MAX: Final = 60.0
"""The time limit for both checks together. containerd allows each image verifier 10 s."""
POLL_INTERVAL_S: Final = 0.05
"""How often a check polls for the manifest in this node's store."""
PENDING_MAX: Final = 32
"""The maximum number of updates that are checked at once. Further ones are dropped."""
ACCEPTED_MAX: Final = 1024
"""The maximum number of images that are remembered as being in their repository. They need no new request in later
steps of a rollout or in a rollback.
"""

log = logging.getLogger("mirror.prefetch")


class UpdateChecker:
    """Checks submitted updates in the background, while `run` is running."""

    def __init__(self, node: Node, registries: PublicImages) -> None:
        self._node = node
        self._registries = registries
        self._submitted: asyncio.Queue[tuple[Update, str | None, Callable[[Update], None]]] = asyncio.Queue()
        self._pending = 0
        self._accepted: FIFOCache[tuple[Repository, Digest], None] = FIFOCache(ACCEPTED_MAX)

    def submit(self, update: Update, authorization: str | None, announce: Callable[[Update], None]) -> None:
        """Queue an update for checking, and call `announce` with it if it passes.

        `authorization` is the header of the runtime's request for the new image.
        """
        if self._pending < PENDING_MAX:
            self._pending += 1
            self._submitted.put_nowait((update, authorization, announce))

    def accept(self, image: Use) -> None:
        """Remember that the registry has an image in its repository."""
        key = parse_image_name(image.image)[0], image.digest
        self._accepted[key] = None

    async def run(self) -> NoReturn:
        """Check updates until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task(self._check(*await self._submitted.get()))

    async def _check(self, update: Update, authorization: str | None, announce: Callable[[Update], None]) -> None:
        new = update.new
        repository, reference = parse_image_name(new.image)
        try:
            async with asyncio.timeout(CHECK_S_MAX):
                # A confirmed update does not wait for the manifest. A container already runs the image, and with Docker
                # the manifest may never be in the store.
                while not (update.confirmed or self._node.holds(content_key(new.digest))):  # noqa: ASYNC110 (no event)
                    await asyncio.sleep(POLL_INTERVAL_S)
                if isinstance(reference, Digest) and (repository, new.digest) not in self._accepted:
                    await self._registries.check_exists(repository, reference, authorization)
        except TimeoutError:
            log.info("%s starts no rollout: the runtime did not fetch it, or the registry did not answer", new.image)
        except SourceError as error:
            log.info("%s starts no rollout: the registry does not confirm it: %s", new.image, error)
        else:
            self.accept(new)
            announce(update)
        finally:
            self._pending -= 1
