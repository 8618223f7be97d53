"""Makes containerd or Docker pull an image, and returns the error that the runtime reports.

The agent uses this for a *probe*: a pull of a tag that does not exist, whose error shows whether the runtime can reach
a registry (`mirror.pull.outages.probes`). The runtime asks its mirror, the agent, for that tag first. If the agent
answers 404 and the registry then fails, some runtimes report only the 404. So the agent must answer those runtimes with
a redirect to the registry instead.

containerd is asked through its CRI plugin, and Docker through its Engine API.
"""

import re
from importlib import import_module
from typing import TYPE_CHECKING, Final

from mirror.config.runtimes.docker_config import dockerd_arguments
from mirror.config.runtimes.docker_engine import SOCKET, Docker, DockerError
from mirror.core.errors import UnavailableError
from mirror.core.threads import in_thread_or_here
from mirror.pull.outages.probes import PullFailure

if TYPE_CHECKING:
    from pathlib import Path

REDIRECT_SINCE: Final = (1, 7)
"""The first containerd version for which `ContainerdPulls.needs_redirect` is true.

containerd 2.1 needs the redirect and 1.6 does not. The versions in between work either way.
"""
_TAG_URL: Final = re.compile(r"(?P<scheme>\w+)://(?P<host>[^/]+)/v2/(?P<name>.+)/manifests/(?P<tag>[^?]+)")


class ContainerdPulls:
    """The containerd that listens at `socket`."""

    def __init__(self, socket: Path) -> None:
        self._socket = socket

    async def needs_redirect(self) -> bool:
        """Whether the agent must redirect a probe to the registry, because a 404 would hide the registry's error."""
        await in_thread_or_here(import_module, "mirror.stores.containerd.cri")  # gRPC is slow to load
        from mirror.stores.containerd.runtime import ask_version  # noqa: PLC0415

        version = await ask_version(self._socket)
        return not version or version >= REDIRECT_SINCE

    async def pull_error(self, image: str) -> PullFailure | None:
        """The error of a pull, if any. Raises `UnavailableError` if containerd is down or has no CRI plugin."""
        from mirror.stores.containerd.cri import PullError, connect  # noqa: PLC0415

        try:
            async with connect(self._socket) as cri:
                await cri.pull(image, None, "", None)
        except PullError as error:
            return PullFailure(str(error), 404 if error.is_missing else 0)
        return None

    async def direct_error(self, url: str) -> PullFailure | None:
        """The error of a pull of the tag at `url`. Raises `UnavailableError`, also if no image name stands for it."""
        from mirror.stores.containerd.cri import PullError  # noqa: PLC0415
        from mirror.stores.containerd.transfer import pull_directly  # noqa: PLC0415

        if not (tag := _TAG_URL.match(url)):
            raise UnavailableError("the registry's API is not at /v2/")
        try:
            await pull_directly(self._socket, tag["scheme"], f"{tag['host']}/{tag['name']}:{tag['tag']}")
        except PullError as error:
            return PullFailure(str(error), 404 if error.is_missing else 0)
        return None


class DockerPulls:
    """The Docker Engine that listens at `socket`."""

    def __init__(self, socket: Path) -> None:
        self._socket = socket

    async def needs_redirect(self) -> bool:
        """Always True, because Docker with the containerd image store needs the redirect.

        The agent recognizes Docker's classic image store by its requests, and does not redirect those.
        """
        return True

    async def pull_error(self, image: str) -> PullFailure | None:
        """The error of a pull, if any. Raises `UnavailableError` if Docker is down."""
        if self._socket == SOCKET and await in_thread_or_here(dockerd_arguments) is None:
            raise UnavailableError("Docker is not running")  # connecting would make systemd start Docker
        try:
            await Docker(self._socket).pull(image)
        except DockerError as error:
            return PullFailure(str(error), error.status)
        return None

    async def direct_error(self, url: str) -> PullFailure | None:
        """Raises `UnavailableError`."""
        raise UnavailableError("Docker cannot pull without its mirrors")
