"""Puts images into containerd layer by layer, and then has it pull and unpack them, as a kubelet would.

**By tag**, since a kubelet looks for an image under the name that the pod has. The pull finds the layers. It fetches
what it lacks, and decides whether the image can be had, whatever became of the first step. Other namespaces than that
of pods have no such pull: there the agent has the layers unpacked, and creates the image record.

All steps hold a *lease* with the image in its name: if they are cancelled, containerd keeps what has come, and the next
pull resumes there. The lease is deleted when the pull has ended: while it stands, images that a kubelet deletes free
nothing. If the agent dies, the next one finds the lease; if none comes, it expires.

It loads gRPC, so agents import it when they need it.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
import time
from datetime import datetime
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Final

import orjson

from mirror.core.errors import SourceError, UnavailableError, without_credentials
from mirror.core.oci import OCI_INDEX, OCI_MANIFEST, Descriptor, Digest, parse_image_name
from mirror.core.threads import in_thread
from mirror.prefetch.containerd_layers import WHOLE, put_layers
from mirror.prefetch.disk_usage import percent_used
from mirror.prefetch.job_control import JobControl
from mirror.prefetch.layer_unpacking import LayerUnpacking
from mirror.prefetch.pullers import PullFailedError
from mirror.stores.containerd import cri, unpacking
from mirror.stores.containerd.client import EXPIRES_LABEL, connect
from mirror.stores.containerd.runtime import NoCriError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping
    from contextlib import AbstractAsyncContextManager
    from pathlib import Path

    from mirror.prefetch.containerd_layers import StoredImage
    from mirror.prefetch.credentials import Login
    from mirror.prefetch.own_client import OwnClient
    from mirror.stores.containerd.client import Containerd
    from mirror.stores.containerd.unpacking import Unpacker

NAMESPACE: Final = unpacking.PODS
"""That of pods."""
LEASE: Final = "skvaller-prefetch-"
"""What the names of its leases begin with."""
IMAGE_LABEL: Final = "skvaller/image"
LEASE_S: Final = 24 * 3600.0
PULL_S_MAX: Final = LEASE_S / 2
"""A pull whose lease ends breaks off, so an attempt takes at most half as long as a new lease lasts."""
REASON_CHARACTERS_MAX: Final = 300
DIRECTORIES_S: Final = 60.0
"""How long containerd's answer about its directories is cached."""

_REFERENCE: Final = re.compile(r"(:[^/:@]+)?(@.*)?$")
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
    """An estimate. The compressed layer stays beside the unpacked one: 2.7 was measured."""
    _lease_s = LEASE_S

    def __init__(
        self,
        socket: Path,
        content_dir: Path | None,
        client: OwnClient,
        runtime_pulls: Callable[[], None],
        namespace: str = NAMESPACE,
    ) -> None:
        self.control = JobControl()
        self._socket = socket
        self._content_dir = content_dir
        self._client = client
        self._runtime_pulls = runtime_pulls
        self._namespace = namespace
        self._directories: list[Path] = []
        self._directories_until = float("-inf")

    async def directory(self) -> Path:
        """containerd's content directory or that of its snapshots, whichever is on the fuller disk."""
        if time.monotonic() > self._directories_until:
            async with connect(self._socket) as containerd, self._unpacker() as unpacker:
                content = self._content_dir or await containerd.content_directory()
                self._directories = [content, (await unpacker.default_snapshotter()).directory or content]
            self._directories_until = time.monotonic() + DIRECTORIES_S
        return await in_thread(lambda: max(self._directories, key=percent_used))

    async def has(self, image: str) -> bool:
        """Whether a kubelet finds it, or in another namespace ctr."""
        if self._namespace != NAMESPACE:
            async with connect(self._socket) as containerd:
                return any(each.name == image for each in await containerd.images(self._namespace))
        async with cri.connect(self._socket) as runtime:
            try:
                return await runtime.has(image)
            except NoCriError as error:
                raise PullFailedError(str(error)) from error

    async def pull(self, image: str, login: Login | None) -> None:
        """Pull an image under its lease."""
        async with connect(self._socket) as containerd, self._unpacker() as unpacker:
            lease = lease_name(image)
            await self._renew(containerd, unpacker, image)
            try:
                await self._pull(containerd, unpacker, image, login)
            except PullFailedError:
                if not self.control.awaited.is_set():  # or the pod's pull continues with the finished layers
                    await containerd.delete_lease(self._namespace, lease, collect=True)
                raise
            await containerd.delete_lease(self._namespace, lease)

    async def _pull(self, containerd: Containerd, unpacker: Unpacker, image: str, login: Login | None) -> None:
        if self._namespace != NAMESPACE:
            await _record(unpacker, image, await self._fetch(containerd, unpacker, image, login))
            return
        try:
            await self._fetch(containerd, unpacker, image, login, runtime_unpacks=True)
            await self.control.begin_unpacking()  # that is all that its pull has left to do
        except (PullFailedError, UnavailableError) as error:
            log.debug("%s: the runtime fetches what is missing: %s", image, error)
            self.control.idle.set()
        self._runtime_pulls()
        began_at, credentials = time.time(), (login.username, login.password) if login else None
        try:
            async with cri.connect(self._socket) as runtime:
                await runtime.pull(image, credentials, lease_name(image), PULL_S_MAX)
        except cri.PullError as error:
            if "no match for platform" in str(error):
                await _delete_name(containerd, image, began_at)
            raise PullFailedError(reason(str(error), has_login=login is not None)) from error

    async def _fetch(
        self,
        containerd: Containerd,
        unpacker: Unpacker,
        image: str,
        login: Login | None,
        *,
        runtime_unpacks: bool = False,
    ) -> StoredImage:
        """Put an image into the content store and unpack it. Raises `PullFailedError` and `UnavailableError`.

        A runtime handler can have a snapshotter of its own, so the image is unpacked for those that the containers of
        its repository use here. With `runtime_unpacks`, a pull follows that unpacks it for the default snapshotter.
        """
        repository, reference = parse_image_name(image)
        default, lease = (await unpacker.default_snapshotter()).name, lease_name(image)
        containers = [each for each in await unpacker.containers() if each.snapshotter]
        used = {each.snapshotter for each in containers if _REFERENCE.sub("", each.image) == str(repository)}
        wanted = WHOLE & (used | {default} if runtime_unpacks or not used else used)
        own = wanted - {default} if runtime_unpacks else wanted
        steps = LayerUnpacking(unpacker, own, lease, self.control) if own else None
        put = partial(put_layers, snapshotters=wanted, control=self.control, unpacking=steps)
        try:
            async with asyncio.timeout(self._lease_s / 2), self._client.connect(repository, login) as agent:
                stored = await put(containerd, self._namespace, lease, agent, reference)
            if stored is None:
                raise PullFailedError("containerd's snapshotter fetches layers by itself")
            for snapshotter in own:
                top = stored.layers()[-1].chain_id
                await unpacker.refer(Digest.of(stored.config), {f"snapshot.{snapshotter}": top})
        except TimeoutError as error:
            raise UnavailableError(f"it was not complete after {self._lease_s / 120:.0f} minutes") from error
        except (SourceError, ImportError, OSError, ValueError) as error:
            said = without_credentials(str(error))[:REASON_CHARACTERS_MAX]
            if isinstance(error, UnavailableError) and not isinstance(error, unpacking.BadLayerError):
                raise UnavailableError(said) from error  # the next attempt continues with what the lease holds
            raise PullFailedError(said) from error
        return stored

    async def drop_leftovers(self, wanted: Collection[str]) -> None:
        """Delete the leases of images that are not `wanted`, and free the space."""
        async with connect(self._socket) as containerd:
            kept = set(map(lease_name, wanted))
            for lease in await containerd.leases(self._namespace):
                if lease.startswith(LEASE) and lease not in kept:
                    await containerd.delete_lease(self._namespace, lease, collect=True)

    async def _renew(self, containerd: Containerd, unpacker: Unpacker, image: str) -> None:
        """Make sure that the image has a lease that outlasts one attempt. The expiry of a lease cannot be changed."""
        lease, now = lease_name(image), time.time()
        create = partial(containerd.create_passing_lease, labels={IMAGE_LABEL: image}, ends_at=now + self._lease_s)
        old = (await containerd.leases(self._namespace)).get(lease)
        if old is None:
            await create(self._namespace, lease)
        elif not self._lease_s / 2 <= expiry(old) - now <= self._lease_s:
            for source, target in pairwise([lease, f"{lease}-renewed", lease]):
                await create(self._namespace, target)
                await unpacker.copy_lease(source, target)
                await containerd.delete_lease(self._namespace, source)

    def _unpacker(self) -> AbstractAsyncContextManager[Unpacker]:
        return unpacking.connect(self._socket, self._namespace)


def lease_name(image: str) -> str:
    """The name of the lease under which an image is pulled."""
    return LEASE + hashlib.sha256(image.encode()).hexdigest()[:16]


def reason(text: str, *, has_login: bool) -> str:
    """Why a pull failed, in a sentence; what is not known here is said in containerd's words."""
    for pattern, words in _REASONS:
        if re.search(pattern, text, re.IGNORECASE):
            return words.format(" with the credentials of prefetch_auth_file" if has_login else " without credentials")
    return without_credentials(text.rpartition('": ')[2] or text)[:REASON_CHARACTERS_MAX]


async def _record(unpacker: Unpacker, name: str, stored: StoredImage) -> None:
    """Create the record of an unpacked image, with the references that keep its parts from garbage collection."""
    for index, manifest in pairwise(stored.manifests):
        # Not containerd's own key, which numbers the entries: that could replace the reference to another platform.
        await unpacker.refer(index.digest, {f"content.m.skvaller.{manifest.digest.hex[:12]}": str(manifest.digest)})
    parts = {f"content.l.{number}": str(each.digest) for number, each in enumerate(stored.listed[1:])}
    await unpacker.refer(stored.manifests[-1].digest, {"content.config": str(stored.listed[0].digest), **parts})
    root = stored.manifests[0]
    media_type = orjson.loads(root.data).get("mediaType") or (OCI_INDEX if root.role == "index" else OCI_MANIFEST)
    await unpacker.create_image(name, Descriptor(str(media_type), root.digest, len(root.data)))


def expiry(labels: Mapping[str, str]) -> float:
    """When a lease with these labels expires, in Unix time; 0 if they do not say."""
    try:
        return datetime.fromisoformat(labels[EXPIRES_LABEL]).timestamp()
    except (KeyError, ValueError):
        return 0.0


async def _delete_name(containerd: Containerd, image: str, began_at: float) -> None:
    """Delete the name that containerd 2.1 and later leave of an image for other platforms, if this pull made it."""
    for each in await containerd.images(NAMESPACE):
        if each.name == image and each.created_at.seconds >= int(began_at):
            await containerd.delete_image(NAMESPACE, image)
