"""Prefetches an image into containerd: writes its layers one by one, and then has containerd pull it.

containerd's pull is requested as a kubelet would request it. It finds the layers already there and fetches whatever is
missing. So the job succeeds if this pull succeeds, even if writing the layers failed. The pull uses the image's name
from the prefetch job, such as a tag, because a kubelet looks an image up under the name in the pod's spec.

Outside the `k8s.io` namespace there is no such pull. There, the agent unpacks the layers and creates the image record
itself.

All steps run under a containerd *lease*, which protects data from garbage collection and is named after the image. What
happens to the lease depends on how the attempt ends:

- After a success it is deleted, because otherwise a kubelet could not free space by deleting the image.
- After a cancellation or a temporary failure it stays, and the next attempt resumes from its data.
- After a permanent failure (`PullFailedError`) it is deleted with its data, unless a pod is waiting for the image.
- If the agent dies, the next agent finds the lease, or the lease expires.

This module loads gRPC, so agents import it only when they need it.
"""

import asyncio
import hashlib
import logging
import re
import time
from contextlib import aclosing, contextmanager
from datetime import datetime
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Final

import orjson

from mirror.core.errors import SourceError, UnavailableError, without_credentials
from mirror.core.oci import OCI_INDEX, OCI_MANIFEST, Descriptor, Digest, parse_image_name
from mirror.core.threads import in_thread
from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.prefetch.containerd_layers import EAGER_SNAPSHOTTERS, put_blobs, put_layers
from mirror.prefetch.credentials import WITH_FILE, WITHOUT_LOGIN
from mirror.prefetch.disk_usage import percent_used
from mirror.prefetch.job_control import JobControl
from mirror.prefetch.job_logins import JobLogin
from mirror.prefetch.layer_unpacking import LayerUnpacking
from mirror.prefetch.pullers import PullFailedError
from mirror.stores.containerd import cri, unpacking
from mirror.stores.containerd.client import EXPIRES_LABEL, connect
from mirror.stores.containerd.runtime import NoCriError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Mapping
    from contextlib import AbstractAsyncContextManager
    from pathlib import Path

    from mirror.core.content.manifest import Described
    from mirror.prefetch.containerd_layers import StoredImage
    from mirror.prefetch.credentials import Login
    from mirror.prefetch.own_client import OwnClient
    from mirror.stores.containerd.client import Containerd
    from mirror.stores.containerd.unpacking import Unpacker

NAMESPACE: Final = unpacking.PODS
"""The containerd namespace of Kubernetes pods."""
LEASE: Final = "skvaller-prefetch-"
"""The prefix of the names of this module's leases."""
IMAGE_LABEL: Final = "skvaller/image"
"""The lease label whose value is the name of the lease's image."""
LEASE_S: Final = 24 * 3600.0
"""The lifetime of a new lease."""
PULL_S_MAX: Final = LEASE_S / 2
"""The time limit for containerd's pull, which would break off if its lease expired.

Each attempt starts with a lease that has at least this much time left (`RuntimePuller._renew`).
"""
REASON_CHARACTERS_MAX: Final = 300
DIRECTORIES_S: Final = 60.0
"""How long the paths of containerd's content and snapshot directories are cached."""

_REFERENCE: Final = re.compile(r"(:[^/:@]+)?(@.*)?$")
"""Matches the tag and the digest at the end of an image's name."""
# A pattern in containerd's error, the message for the user, and the cause. `reason` fills in `{}`.
_REASONS: Final = (
    (r"no match for platform", "it does not exist for this node's platform", Obstacle.OTHER_PLATFORM),
    (
        r"unauthorized|403 forbidden|authorization failed|access denied|may require authorization|no basic auth",
        "the registry refuses it {}",
        Obstacle.REFUSED,
    ),
    (r"not found|manifest unknown", "the registry does not have it", Obstacle.DELETED),
    (r"no space left", "the disk is full", Obstacle.NO_SPACE),
)

log = logging.getLogger("mirror.prefetch")


class RuntimePuller:
    """A `Puller` for the containerd at `socket`. `content_dir` overrides the content directory that containerd reports.

    `client` downloads through this node's agent. `runtime_pulls` is called before containerd is told to pull. The
    attribute `control` lets the worker pause or cancel the job when a pod pulls (`mirror.prefetch.job_control`).
    """

    disk_factor = 3.0
    """The disk space needed per compressed byte, because the compressed layer is kept as well as the unpacked one. This
    is an estimate; 2.7 was measured.
    """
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
        """Return containerd's content directory or its snapshot directory, whichever is on the fuller disk."""
        if time.monotonic() > self._directories_until:
            async with connect(self._socket) as containerd, self._unpacker() as unpacker:
                content = self._content_dir or await containerd.content_directory()
                self._directories = [content, (await unpacker.default_snapshotter()).directory or content]
            self._directories_until = time.monotonic() + DIRECTORIES_S
        return await in_thread(lambda: max(self._directories, key=percent_used))

    async def has(self, image: str) -> bool:
        """Whether a kubelet would find the image, or `ctr` if the namespace is not `k8s.io`."""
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
                if not self.control.awaited.is_set():  # otherwise the pod's pull needs the finished layers
                    await containerd.delete_lease(self._namespace, lease, collect=True)
                raise
            await containerd.delete_lease(self._namespace, lease)

    async def _pull(self, containerd: Containerd, unpacker: Unpacker, image: str, login: Login | None) -> None:
        """Do the work of `pull` while the image's lease exists."""
        if self._namespace != NAMESPACE:
            await _record(unpacker, image, await self._fetch(containerd, unpacker, image, login))
            return
        is_fetched = False
        try:
            await self._fetch(containerd, unpacker, image, login, runtime_unpacks=True)
            is_fetched = True
            await self.control.begin_unpacking()  # the runtime's pull only unpacks now, so a pod must not cancel it
        except (PullFailedError, UnavailableError) as error:
            log.debug("%s: the runtime fetches what is missing: %s", image, error)
            self.control.idle.set()  # the job may be cancelled again, because nothing is being unpacked
        began_at = time.time()
        errors = []
        async with (
            cri.connect(self._socket) as runtime,
            aclosing(self._attempts(login, is_fetched=is_fetched)) as attempts,
        ):
            async for server, given in attempts:
                self._runtime_pulls()
                credentials = (given.username, given.password) if given else None
                try:
                    await runtime.pull(image, credentials, lease_name(image), PULL_S_MAX, server)
                except cri.PullError as error:
                    errors.append(str(error))
                else:
                    return
                if re.search("no match for platform|no space left", errors[-1]):  # no other login would help
                    del errors[:-1]
                    break
        if "no match for platform" in errors[0]:
            await _delete_name(containerd, image, began_at)
        raise pull_failure(errors[0], has_login=bool(login), described=login.described if login else "")

    async def _attempts(self, login: Login | None, *, is_fetched: bool) -> AsyncGenerator[tuple[str, Login | None]]:
        """Yield the logins for containerd to try, each with the URL of the only host that may get it.

        The job's ticket comes first if the agent could fetch the image with it. Otherwise containerd probably has to
        ask the hosts itself. It uses the logins in its own configuration only if it gets none.
        """
        if not isinstance(login, JobLogin):
            yield "", login
            return
        login.ticket.is_with_runtime = has_login = login.has_password
        if has_login and is_fetched:
            yield self._client.url, login
        real = None
        for endpoint in login.endpoints:
            if real := await login.at(endpoint):
                yield endpoint.url, real
        if real is None:
            yield "", None
        if has_login and not is_fetched:
            yield self._client.url, login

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

        Layers are unpacked separately for each *snapshotter*, containerd's storage driver, and a node can have several.
        The image is unpacked for those that this node's containers of the same repository use. The default snapshotter
        depends on `runtime_unpacks`, which says that containerd's pull follows:

        - If it is set, this method skips the default, because that pull unpacks for it.
        - Otherwise the default is also used if there is no container of the same repository.

        A snapshotter that loads layers lazily is always skipped.
        """
        repository, reference = parse_image_name(image)
        default = (await unpacker.default_snapshotter()).name
        lease = lease_name(image)
        containers = [each for each in await unpacker.containers() if each.snapshotter]
        used = {each.snapshotter for each in containers if _REFERENCE.sub("", each.image) == str(repository)}
        # `wanted` are the snapshotters that need the image. This method unpacks for those in `unpacked_here`.
        wanted = EAGER_SNAPSHOTTERS & (used | {default} if runtime_unpacks or not used else used)
        unpacked_here = wanted - {default} if runtime_unpacks else wanted
        steps = LayerUnpacking(unpacker, unpacked_here, lease, self.control) if unpacked_here else None
        put = partial(put_layers, snapshotters=wanted, control=self.control, unpacking=steps)
        with self._translating_errors():
            async with asyncio.timeout(self._lease_s / 2), self._client.connect(repository, login) as agent:
                stored = await put(containerd, self._namespace, lease, agent, reference)
            if stored is None:
                raise PullFailedError("containerd's snapshotter fetches layers by itself")
            for snapshotter in unpacked_here:
                # The config refers to the top layer's snapshot, so that the snapshots outlive the lease.
                top = stored.layers()[-1].chain_id
                await unpacker.refer(Digest.of(stored.config), {f"snapshot.{snapshotter}": top})
        return stored

    async def _fetch_blobs(
        self, containerd: Containerd, image: str, login: Login | None, blobs: Collection[Described]
    ) -> None:
        """Put blobs of an image into the content store, without unpacking them. Raises the errors of `_fetch`."""
        repository = parse_image_name(image)[0]
        with self._translating_errors():
            async with asyncio.timeout(self._lease_s / 2), self._client.connect(repository, login) as agent:
                await put_blobs(containerd, self._namespace, lease_name(image), agent, blobs, control=self.control)

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        """Raise `UnavailableError` for a failure that another attempt may overcome, and else `PullFailedError`."""
        try:
            yield
        except TimeoutError as error:
            raise UnavailableError(f"it was not complete after {self._lease_s / 120:.0f} minutes") from error
        except (SourceError, ImportError, OSError, ValueError) as error:
            message = without_credentials(str(error))[:REASON_CHARACTERS_MAX]
            if isinstance(error, UnavailableError) and not isinstance(error, unpacking.BadLayerError):
                raise UnavailableError(message) from error  # the next attempt continues with what the lease holds
            raise PullFailedError(message) from error

    async def drop_leftovers(self, wanted: Collection[str]) -> None:
        """Delete the leases of images that are not `wanted`, and free the space."""
        async with connect(self._socket) as containerd:
            kept = set(map(lease_name, wanted))
            for lease in await containerd.leases(self._namespace):
                if lease.startswith(LEASE) and lease not in kept:
                    await containerd.delete_lease(self._namespace, lease, collect=True)

    async def _renew(self, containerd: Containerd, unpacker: Unpacker, image: str) -> None:
        """Make sure that the image has a lease that outlasts one attempt.

        The expiry of a lease cannot be changed. So the data of an old lease is moved to a new lease with a temporary
        name, and from there to a new lease with the original name.
        """
        lease = lease_name(image)
        now = time.time()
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
    """Return the name of the lease under which an image is pulled."""
    return LEASE + hashlib.sha256(image.encode()).hexdigest()[:16]


def pull_failure(text: str, *, has_login: bool, described: str) -> PullFailedError:
    """Return the error for a runtime's failed pull. A runtime states the cause only as text."""
    causes = (obstacle for pattern, _, obstacle in _REASONS if re.search(pattern, text, re.IGNORECASE))
    message = reason(text, has_login=has_login, described=described)
    return PullFailedError(message, obstacle=next(causes, Obstacle.FAILED))


def reason(text: str, *, has_login: bool, described: str = WITH_FILE) -> str:
    """Turn containerd's error text into a short message for the user. An unknown error keeps containerd's wording."""
    for pattern, template, _ in _REASONS:
        if re.search(pattern, text, re.IGNORECASE):
            return template.format(described if has_login else WITHOUT_LOGIN)
    return without_credentials(text.rpartition('": ')[2] or text)[:REASON_CHARACTERS_MAX]


async def _record(unpacker: Unpacker, name: str, stored: StoredImage) -> None:
    """Create the record of an unpacked image, with the references that keep its parts from garbage collection."""
    for index, manifest in pairwise(stored.manifests):
        # containerd's own key contains the entry's position in the index. This key contains the digest instead, so that
        # it cannot overwrite the reference to another platform.
        await unpacker.refer(index.digest, {f"content.m.skvaller.{manifest.digest.hex[:12]}": str(manifest.digest)})
    parts = {f"content.l.{number}": str(each.digest) for number, each in enumerate(stored.listed[1:])}
    await unpacker.refer(stored.manifests[-1].digest, {"content.config": str(stored.listed[0].digest), **parts})
    root = stored.manifests[0]
    media_type = orjson.loads(root.data).get("mediaType") or (OCI_INDEX if root.role == "index" else OCI_MANIFEST)
    await unpacker.create_image(name, Descriptor(str(media_type), root.digest, len(root.data)))


def expiry(labels: Mapping[str, str]) -> float:
    """Return when a lease with these labels expires, in Unix time, or 0 if it has no valid expiry label."""
    try:
        return datetime.fromisoformat(labels[EXPIRES_LABEL]).timestamp()
    except KeyError, ValueError:
        return 0.0


async def _delete_name(containerd: Containerd, image: str, began_at: float) -> None:
    """Delete the image record that a pull for the wrong platform leaves behind in containerd 2.1 and later.

    A record that is older than `began_at` is kept.
    """
    for each in await containerd.images(NAMESPACE):
        if each.name == image and each.created_at.seconds >= int(began_at):
            await containerd.delete_image(NAMESPACE, image)
