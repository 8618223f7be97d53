"""Prefetches images on a Docker host, with either of Docker's image stores, and reports the images in use there."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.config.runtimes.docker_config import dockerd_arguments
from mirror.config.runtimes.docker_engine import SOCKET, Docker, DockerError
from mirror.core.errors import UnavailableError, without_credentials
from mirror.core.oci import Digest, InvalidReferenceError, image_name, parse_image_name
from mirror.core.ticks import to_tick
from mirror.p2p.cluster.keys import Use
from mirror.prefetch.pullers import PullFailedError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable
    from pathlib import Path
    from typing import NoReturn

    from mirror.prefetch.credentials import Login

POLL_S: Final = 10.0
"""How often the running containers are listed."""
REASON_CHARACTERS_MAX: Final = 300
_REFUSED: Final = re.compile(
    r"docker login|access denied|unauthorized|403 forbidden|authorization failed|no basic auth", re.IGNORECASE
)


class DockerPuller:
    """A `Puller` that uses the engine at `socket`.

    `runtime_pulls` is called before Docker is told to pull, so that the agent does not take Docker's requests for those
    of a pod (`mirror.prefetch.pods`).
    """

    disk_factor = 3.0
    """The disk space needed per compressed byte. Besides the unpacked layer, the compressed one is kept too, either in
    containerd or in the agent's own store.
    """

    def __init__(self, socket: Path, runtime_pulls: Callable[[], None]) -> None:
        self._socket = socket
        self._docker = Docker(socket)
        self._runtime_pulls = runtime_pulls

    async def directory(self) -> Path:
        """Docker's data root."""
        return (await self._docker.engine()).root

    async def has(self, image: str) -> bool:
        """Whether `docker run` would find the image locally."""
        if _is_stopped(self._socket):
            raise UnavailableError("Docker is not running")
        return await self._docker.repo_digests(image) is not None

    async def pull(self, image: str, login: Login | None) -> None:
        """Pull an image as `docker pull` does."""
        registry = parse_image_name(image)[0].registry
        auth = {"username": login.username, "password": login.password, "serveraddress": registry} if login else None
        self._runtime_pulls()
        try:
            await self._docker.pull(image, auth)
        except DockerError as error:
            raise PullFailedError(reason(str(error), has_login=login is not None)) from error

    async def drop_leftovers(self, wanted: Collection[str]) -> None:
        """Do nothing: Docker itself cleans up after a cancelled pull."""


def reason(text: str, *, has_login: bool) -> str:
    """Turn Docker's error text into a message for the user.

    Docker's advice to run `docker login` is replaced. That login applies only to the user's own `docker` command, and
    not to the pulls that the agent requests.
    """
    if not _REFUSED.search(text):
        return f"Docker says: {without_credentials(text)[:REASON_CHARACTERS_MAX]}"
    if has_login:
        return "the registry refuses it with the login in the auth file"
    return (
        "the registry refuses it without credentials, so it is private or does not exist. Prefetching does not use "
        "Docker's own login: copy ~/.docker/config.json to /etc/skvaller and name the copy in registry_auth_file"
    )


async def watch_containers(socket: Path, used: Callable[[frozenset[Use]], None]) -> NoReturn:
    """Call `used` with the images of the running containers whenever they change."""
    docker = Docker(socket)
    known = None
    while True:
        with suppress(UnavailableError):
            running = set() if _is_stopped(socket) else await docker.running()
            if running != known:
                found = [use_of(name, await docker.repo_digests(image) or ()) for name, image in running]
                used(frozenset(filter(None, found)))
                known = running
        await asyncio.sleep(to_tick(POLL_S))


def use_of(name: str, repo_digests: Iterable[str]) -> Use | None:
    """Return the image that a container was started with, or None if it has no digest in the repository of `name`.

    `name` is the image's name in the container's configuration. `repo_digests` has Docker's `REPOSITORY@DIGEST` names
    for that image.
    """
    with suppress(InvalidReferenceError):
        repository, _ = parse_image_name(name)
        for each in repo_digests:
            origin, digest = parse_image_name(each)
            if origin == repository and isinstance(digest, Digest):
                return Use(image_name(name), digest)
    return None


def _is_stopped(socket: Path) -> bool:
    """Whether `socket` is the default socket of the machine's Docker, and that Docker is stopped.

    The agent must not connect to the socket of a stopped Docker, because systemd would start Docker on that connection.
    """
    return socket == SOCKET and dockerd_arguments() is None
