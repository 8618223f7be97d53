"""Prefetches images on a Docker host, with either of Docker's image stores, and reports the images in use there.

Only running containers count as use.
"""

import asyncio
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.config.runtimes.docker_config import dockerd_arguments
from mirror.config.runtimes.docker_engine import SOCKET, Docker, DockerError
from mirror.core.errors import UnavailableError, without_credentials
from mirror.core.oci import DOCKER_HUB, Digest, InvalidReferenceError, image_name, parse_image_name
from mirror.core.ticks import to_tick
from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.p2p.cluster.keys import Use
from mirror.prefetch.credentials import WITH_FILE, WITHOUT_LOGIN
from mirror.prefetch.job_logins import JobLogin
from mirror.prefetch.pullers import PullFailedError
from mirror.upstream.endpoints import Endpoint, read_host, usual_endpoint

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
    of a pod (`mirror.prefetch.pods`). `own_urls` are the URLs under which Docker may list this agent as a mirror.
    """

    disk_factor = 3.0
    """The disk space needed per compressed byte. Besides the unpacked layer, the compressed one is kept too, either in
    containerd or in the agent's own store.
    """

    def __init__(self, socket: Path, runtime_pulls: Callable[[], None], own_urls: Collection[str] = ()) -> None:
        self._own_urls = own_urls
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
        described = login.described if login else WITHOUT_LOGIN
        errors = []
        for given in await self._attempts(registry, login) if isinstance(login, JobLogin) else [login]:
            auth = (
                {"username": given.username, "password": given.password, "serveraddress": registry} if given else None
            )
            self._runtime_pulls()
            try:
                await self._docker.pull(image, auth)
            except DockerError as error:
                errors.append(str(error))
            else:
                return
        has_login = login.has_password if isinstance(login, JobLogin) else login is not None
        obstacle = Obstacle.REFUSED if _REFUSED.search(errors[-1]) else Obstacle.FAILED
        raise PullFailedError(reason(errors[-1], has_login=has_login, described=described), obstacle=obstacle)

    async def _attempts(self, registry: str, login: JobLogin) -> list[Login | None]:
        """Return the logins for Docker to try.

        Docker sends a login only to its registry, except that the classic store sends Docker Hub's to all mirrors. If
        one of them must not have it, Docker gets the job's ticket, which works only at this agent.
        """
        real = await login.at(usual_endpoint(registry))
        if real and registry == DOCKER_HUB and not (engine := await self._docker.engine()).containerd_store:
            for url in engine.mirrors:
                if url not in self._own_urls and await login.at(Endpoint(url)) != real:
                    host = read_host(url)
                    login.ticket.advice[host] = (
                        f"Docker would send the credentials to its mirror {host} too. "
                        f'To allow that, add the same credentials for "{host}" to the auth file'
                    )
                    login.ticket.is_with_runtime = True
                    return [login, None]
        return [real]

    async def drop_leftovers(self, wanted: Collection[str]) -> None:
        """Do nothing: Docker itself cleans up after a cancelled pull."""


def reason(text: str, *, has_login: bool, described: str = WITH_FILE) -> str:
    """Turn Docker's error text into a message for the user.

    Docker's advice to run `docker login` is replaced. That login applies only to the user's own `docker` command, and
    not to the pulls that the agent requests.
    """
    if not _REFUSED.search(text):
        return f"Docker says: {without_credentials(text)[:REASON_CHARACTERS_MAX]}"
    if has_login:
        return f"the registry refuses it {described}"
    return (
        "the registry refuses it without credentials, so it is private or does not exist. Prefetching does not use "
        "Docker's own credentials: copy ~/.docker/config.json to /etc/skvaller and name the copy in registry_auth_file"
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
