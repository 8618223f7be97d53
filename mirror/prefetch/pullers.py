"""The interface through which the worker fetches images. See `runtime_puller`, `docker_puller` and `layout_puller`."""

from typing import TYPE_CHECKING, Protocol

from mirror.core.disk import NoSpaceError
from mirror.core.errors import RefusedError
from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.upstream.error_responses import is_caused_by

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

    from mirror.core.disk import Disk
    from mirror.core.errors import SourceError
    from mirror.core.oci import Digest
    from mirror.prefetch.credentials import Login
    from mirror.stores.spare_copies import Need


class PullFailedError(Exception):
    """The image cannot be fetched, and retrying soon will not help. The message contains no credentials."""

    def __init__(self, *args: object, obstacle: Obstacle = Obstacle.FAILED) -> None:
        super().__init__(*args)
        self.obstacle = obstacle


class PinLimitError(NoSpaceError):
    """A copy would exceed `containerd_pin_bytes_max`, so free disk space does not help."""


def obstacle_of(error: PullFailedError | NoSpaceError | SourceError) -> Obstacle:
    """Return the cause of a failed fetch. A token server's refusal arrives as the cause of an `UnavailableError`."""
    if isinstance(error, PullFailedError):
        return error.obstacle
    if isinstance(error, NoSpaceError):
        return Obstacle.PIN_LIMIT if isinstance(error, PinLimitError) else Obstacle.NO_SPACE
    return Obstacle.REFUSED if is_caused_by(error, RefusedError) else Obstacle.UNAVAILABLE


class Puller(Protocol):
    """Fetches images, one at a time.

    All methods can raise `mirror.core.errors.UnavailableError` on a temporary failure.
    """

    @property
    def disk_factor(self) -> float:
        """The bytes of disk space that are needed per byte of compressed layers."""
        ...

    async def directory(self) -> Path:
        """Return a directory on the disk that stores the images."""
        ...

    async def has(self, image: str) -> bool:
        """Whether the image is here already, so that `pull` is not needed.

        Raises `PullFailedError` if the runtime cannot tell, for example because containerd has no CRI plugin.
        """
        ...

    async def pull(self, image: str, login: Login | None) -> None:
        """Fetch an image.

        Raises `PullFailedError`. If the call is cancelled, the data so far may be kept for the next attempt.
        """
        ...

    async def drop_leftovers(self, wanted: Collection[str]) -> None:
        """Free the data of unfinished pulls, including those of an earlier agent, except for the `wanted` images."""
        ...


class Copier(Puller, Protocol):
    """A puller that pins spare copies. `has` and `pull` raise `NoSpaceError` if a copy does not fit."""

    need: Need
    """How much the next image is needed."""
    is_requested: bool
    """Whether the operator has requested the next image, so that it may use all of a pull limit."""
    is_writing: bool
    """Whether `pull` has freed the space for its image, and is downloading it."""

    @property
    def is_on(self) -> bool:
        """Whether this node pins anything."""
        ...

    async def make_way(self, disk: Disk, size: int, blobs: Collection[Digest]) -> bool:
        """Release `size` bytes of unneeded pins on a disk, except for the image with these `blobs`, if possible."""
        ...


class Stager(Puller, Protocol):
    """A puller that *stages* images: it fetches them by digest, and gives them no name in the runtime.

    A pod still has to pull a staged image, with its own credentials, but that pull finds everything in place.
    """

    async def expire(self, *, disk_full: bool) -> bool:
        """Release the staged images that are no longer needed, or all if the disk is full. Returns whether any stay."""
        ...
