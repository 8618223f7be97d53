"""Puts images into containerd layer by layer, and then has it pull and unpack them, as a kubelet would.

**By tag**, since a kubelet looks for an image under the name that the pod has. The pull finds the layers. It fetches
what it lacks, and decides whether the image can be had, whatever became of the first step.

Both hold a *lease* with the image in its name: if they are cancelled, containerd keeps what has come, and the next pull
goes on there. The lease is deleted when the pull has ended: while it stands, images that a kubelet deletes free
nothing. If the agent dies, the next one finds the lease; if none comes, it ends by itself.

It loads gRPC, so agents import it when they need it.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
import time
from datetime import datetime
from typing import TYPE_CHECKING, Final

from mirror.errors import SourceError, without_credentials
from mirror.oci import parse_image_name
from mirror.prefetch.containerd_layers import put_layers
from mirror.prefetch.pullers import PullFailedError
from mirror.stores.containerd import cri
from mirror.stores.containerd.client import EXPIRES_LABEL, connect
from mirror.stores.containerd.runtime import NoCriError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping
    from pathlib import Path

    from mirror.prefetch.credentials import Login
    from mirror.prefetch.own_client import OwnClient
    from mirror.stores.containerd.client import Containerd

NAMESPACE: Final = "k8s.io"
"""That of pods."""
LEASE: Final = "skvaller-prefetch-"
"""What the names of its leases begin with."""
IMAGE_LABEL: Final = "skvaller/image"
LEASE_S: Final = 24 * 3600.0
PULL_S_MAX: Final = 12 * 3600.0
"""A pull whose lease ends breaks off."""
REASON_CHARACTERS_MAX: Final = 300

_REASONS: Final = (
    (r"no match for platform", "it does not exist for this node's platform"),
    (
        r"unauthorized|403 forbidden|authorization failed|access denied|may require authorization|no basic auth",
        "the registry refuses it{}",
    ),
    (r"not found|manifest unknown", "the registry does not have it"),
    (r"no space left", "the disk is full"),
)

log = logging.getLogger("mirror.prefetch")


class RuntimePuller:
    """Works with the containerd that listens at `socket`; `content_dir` is where its content is seen, if not there.

    `client` is the agent's own. `runtime_pulls` is called before containerd is told to pull.
    """

    disk_factor = 3.0
    """The compressed layer stays beside the unpacked one: 2.7 was measured."""

    def __init__(
        self,
        socket: Path,
        content_dir: Path | None,
        client: OwnClient,
        runtime_pulls: Callable[[], None],
    ) -> None:
        self._socket = socket
        self._content_dir = content_dir
        self._client = client
        self._runtime_pulls = runtime_pulls

    async def directory(self) -> Path:
        """containerd's content directory."""
        if self._content_dir is None:
            async with connect(self._socket) as containerd:
                self._content_dir = await containerd.content_directory()
        return self._content_dir

    async def has(self, image: str) -> bool:
        """Whether a kubelet finds it."""
        async with cri.connect(self._socket) as runtime:
            try:
                return await runtime.has(image)
            except NoCriError as error:
                raise PullFailedError(str(error)) from error

    async def pull(self, image: str, login: Login | None) -> None:
        """Pull an image under its lease."""
        async with connect(self._socket) as containerd, cri.connect(self._socket) as runtime:
            lease = lease_name(image)
            await _renew(containerd, lease, image)
            await self._put_layers(containerd, lease, image, login)
            self._runtime_pulls()
            began_at = time.time()
            try:
                await runtime.pull(image, (login.username, login.password) if login else None, lease, PULL_S_MAX)
            except cri.PullError as error:
                await containerd.delete_lease(NAMESPACE, lease)
                if "no match for platform" in str(error):
                    await _delete_name(containerd, image, began_at)
                raise PullFailedError(reason(str(error), has_login=login is not None)) from error
            await containerd.delete_lease(NAMESPACE, lease)

    async def _put_layers(self, containerd: Containerd, lease: str, image: str, login: Login | None) -> None:
        repository, reference = parse_image_name(image)
        try:
            async with asyncio.timeout(PULL_S_MAX), self._client.connect(repository, login) as agent:
                await put_layers(containerd, NAMESPACE, lease, agent, reference)
        except (SourceError, PullFailedError, ImportError, OSError, ValueError) as error:
            log.debug("%s: the runtime fetches what is missing: %s", image, error)

    async def drop_leftovers(self, wanted: Collection[str]) -> None:
        """Delete the leases of images that are not `wanted`."""
        async with connect(self._socket) as containerd:
            kept = set(map(lease_name, wanted))
            for lease in await containerd.leases(NAMESPACE):
                if lease.startswith(LEASE) and lease not in kept:
                    await containerd.delete_lease(NAMESPACE, lease)


def lease_name(image: str) -> str:
    """The name of the lease under which an image is pulled."""
    return LEASE + hashlib.sha256(image.encode()).hexdigest()[:16]


def reason(text: str, *, has_login: bool) -> str:
    """Why a pull failed, in a sentence; what is not known here is said in containerd's words."""
    for pattern, words in _REASONS:
        if re.search(pattern, text, re.IGNORECASE):
            return words.format(" with the credentials of prefetch_auth_file" if has_login else " without credentials")
    return without_credentials(text.rpartition('": ')[2] or text)[:REASON_CHARACTERS_MAX]


async def _renew(containerd: Containerd, lease: str, image: str) -> None:
    """Make sure that there is a lease which lasts as long as the longest pull."""
    now = time.time()
    old = (await containerd.leases(NAMESPACE)).get(lease)
    if old is not None and _ends_at(old) < now + PULL_S_MAX:
        await containerd.delete_lease(NAMESPACE, lease)
    await containerd.create_passing_lease(NAMESPACE, lease, {IMAGE_LABEL: image}, now + LEASE_S)


def _ends_at(labels: Mapping[str, str]) -> float:
    try:
        return datetime.fromisoformat(labels[EXPIRES_LABEL]).timestamp()
    except (KeyError, ValueError):
        return 0.0


async def _delete_name(containerd: Containerd, image: str, began_at: float) -> None:
    """Delete the name that containerd 2.1 and later leave of an image for other platforms, if this pull made it."""
    for each in await containerd.images(NAMESPACE):
        if each.name == image and each.created_at.seconds >= int(began_at):
            await containerd.delete_image(NAMESPACE, image)
