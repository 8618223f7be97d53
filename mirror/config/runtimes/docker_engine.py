"""A client for the parts of Docker's Engine API that are used: its version and store, images, containers and pulls.

Requests are HTTP/1.0 without an API version. Every engine then answers in its own version, and ends the body by closing
the connection. Closing it from this side cancels a pull.
"""

from __future__ import annotations

import asyncio
import base64
import re
from contextlib import aclosing, closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, urlencode

import orjson

from mirror.core.error_text import in_words
from mirror.core.errors import UnavailableError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Mapping

SOCKET: Final = Path("/run/docker.sock")
ANSWER_S_MAX: Final = 20.0
LINE_BYTES_MAX: Final = 64 * 1024 * 1024
"""An answer is one line of JSON; this is enough for about 30,000 containers."""
HOSTS_TOML_SINCE: Final = 28
"""The first major version that reads hosts.toml files."""


class DockerError(UnavailableError):
    """Docker refused a request; the message is Docker's own. `status` is 0 if the response had already begun."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class Engine:
    """What `docker info` says. `mirrors` are those in effect, without a slash at the end.

    `containerd_socket` is None where the engine does not report it, as before version 27.
    """

    version: str
    containerd_store: bool
    mirrors: tuple[str, ...] = ()
    root: Path = Path("/var/lib/docker")
    containerd_socket: Path | None = None
    namespace: str = "moby"

    @property
    def reads_hosts_toml(self) -> bool:
        """Whether `docker pull` can use a mirror for every registry. Otherwise it has one for Docker Hub alone."""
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
        """The names by digest (`nginx@sha256:...`) of an image, given by name or ID; None if Docker lacks it."""
        try:
            return list((await self._get(f"/images/{quote(image, safe='/:@')}/json")).get("RepoDigests") or ())
        except DockerError:
            return None

    async def running(self) -> set[tuple[str, str]]:
        """The images of the running containers: the name that each was started with, and the image ID."""
        return {(each["Image"], each["ImageID"]) for each in await self._get("/containers/json")}

    async def pull(self, image: str, login: Mapping[str, str] | None = None) -> None:
        """Do `docker pull`; `login` has `username`, `password` and `serveraddress`. Raises `DockerError`."""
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
            raise UnavailableError(f"Docker does not answer at {self._socket}: {in_words(error)}") from error
