"""A client for the parts of Docker's Engine API that the agent uses: engine information, images, containers, pulls.

Requests are HTTP/1.0 and name no API version. An engine then answers in its own API version, and ends the body by
closing the connection. If the client closes the connection, Docker cancels a running pull.
"""

import asyncio
import base64
import re
from contextlib import aclosing, closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, urlencode

import orjson

from mirror.core.error_text import describe_error
from mirror.core.errors import UnavailableError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Mapping

SOCKET: Final = Path("/run/docker.sock")
ANSWER_S_MAX: Final = 20.0
"""The timeout of all requests except pulls."""
LINE_BYTES_MAX: Final = 64 * 1024 * 1024
"""The maximum length of a response line. A listing is one line of JSON, and this fits about 30,000 containers."""
HOSTS_TOML_SINCE: Final = 28
"""The first major version that reads hosts.toml files."""


class DockerError(UnavailableError):
    """Docker refused a request or failed a pull. The message is Docker's own.

    `status` is the HTTP status, or 0 if Docker reported the error in the body of a successful response.
    """

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class Engine:
    """What `docker info` reports.

    - `containerd_store` is true for the containerd image store, and false for the classic store.
    - `mirrors` are the mirrors of Docker Hub that are in effect, without a trailing slash.
    - `containerd_socket` is None if the engine does not report it, as before version 27.
    - `namespace` is the containerd namespace that Docker uses.
    """

    version: str
    containerd_store: bool
    mirrors: tuple[str, ...] = ()
    root: Path = Path("/var/lib/docker")
    containerd_socket: Path | None = None
    namespace: str = "moby"

    @property
    def reads_hosts_toml(self) -> bool:
        """Whether Docker reads hosts.toml files. If not, it can use a mirror only for Docker Hub."""
        major = re.match(r"\d+", self.version)
        return self.containerd_store and (major is None or int(major[0]) >= HOSTS_TOML_SINCE)


class Docker:
    """The engine that listens at `socket`. Every method raises `UnavailableError` when it does not answer."""

    def __init__(self, socket: Path = SOCKET) -> None:
        self._socket = socket

    async def engine(self) -> Engine:
        """The engine's version, image store and mirrors."""
        info = await self._get("/info")
        try:
            containerd = info.get("Containerd") or {}
            return Engine(
                version=str(info["ServerVersion"]),
                containerd_store=["driver-type", "io.containerd.snapshotter.v1"] in (info.get("DriverStatus") or ()),
                mirrors=tuple(each.rstrip("/") for each in info["RegistryConfig"].get("Mirrors") or ()),
                root=Path(info["DockerRootDir"]),
                containerd_socket=Path(containerd["Address"]) if containerd.get("Address") else None,
                namespace=(containerd.get("Namespaces") or {}).get("Containers") or "moby",
            )
        except (LookupError, TypeError, AttributeError) as error:
            raise UnavailableError(f"what answers at {self._socket} is not a Docker Engine") from error

    async def repo_digests(self, image: str) -> list[str] | None:
        """Return an image's names by digest (`nginx@sha256:...`). `image` is a name or an ID.

        Returns None if Docker answers with an error, as it does for an image that it lacks.
        """
        try:
            return list((await self._get(f"/images/{quote(image, safe='/:@')}/json")).get("RepoDigests") or ())
        except DockerError:
            return None

    async def running(self) -> set[tuple[str, str]]:
        """The images of the running containers: the name that each was started with, and the image ID."""
        return {(each["Image"], each["ImageID"]) for each in await self._get("/containers/json")}

    async def pull(self, image: str, login: Mapping[str, str] | None = None) -> None:
        """Do `docker pull`, and raise `DockerError` if Docker reports a failure.

        `login` has the keys `username`, `password` and `serveraddress`.
        """
        header = f"X-Registry-Auth: {base64.urlsafe_b64encode(orjson.dumps(login)).decode()}\r\n" if login else ""
        async with aclosing(
            self._request("POST", f"/images/create?{urlencode({'fromImage': image})}", header)
        ) as progress:
            async for step in progress:
                if failure := step.get("errorDetail", {}).get("message") or step.get("error"):
                    raise DockerError(str(failure))

    async def _get(self, path: str) -> Any:
        try:
            async with asyncio.timeout(ANSWER_S_MAX), aclosing(self._request("GET", path)) as documents:
                return await anext(documents)
        except (TimeoutError, StopAsyncIteration) as error:
            raise UnavailableError(f"Docker does not answer at {self._socket}") from error

    async def _request(self, method: str, path: str, header: str = "") -> AsyncGenerator[Any]:
        """Send a request, and yield the JSON document on each line of the response."""
        try:
            reader, writer = await asyncio.open_unix_connection(self._socket, limit=LINE_BYTES_MAX)
            with closing(writer):
                writer.write(f"{method} {path} HTTP/1.0\r\nHost: docker\r\nContent-Length: 0\r\n{header}\r\n".encode())
                status = int((await reader.readuntil(b"\r\n\r\n")).split()[1])
                if status != 200:
                    body = await reader.readline()
                    raise DockerError(str(orjson.loads(body)["message"]) if body else f"status {status}", status)
                async for line in reader:
                    yield orjson.loads(line)
        except (OSError, EOFError, ValueError, LookupError, TypeError, asyncio.LimitOverrunError) as error:
            raise UnavailableError(f"Docker does not answer at {self._socket}: {describe_error(error)}") from error
