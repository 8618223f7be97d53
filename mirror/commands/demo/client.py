"""A client that pulls an image like a container runtime, and records where each object came from.

It sends requests in the same order as containerd. A HEAD request resolves the tag. Then it downloads the manifest, the
configuration and the layers by digest, three layers at a time. Every object is hashed as it arrives. The client
sends its credentials only after a challenge.
"""

import asyncio
import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol
from urllib.parse import unquote

import aiohttp

from mirror.core.content.http_response import reason
from mirror.core.oci import MANIFEST_BYTES_MAX, OCI_MANIFEST, Digest, Kind
from mirror.p2p.peers.headers import HOLDER_HEADER, SOURCE_HEADER
from mirror.upstream.challenge import Challenge

if TYPE_CHECKING:
    from mirror.core.oci import Repository, Tag

LAYERS_AT_ONCE: Final = 3
SILENCE_MAX_S: Final = 30.0
"""The timeout for connecting, and for each read."""


class PullError(Exception):
    """An object could not be downloaded. The agents keep the objects that arrived before it."""


class TagRefusedError(PullError):
    """The agent answered the request for the tag with an error, so nothing was downloaded."""


@dataclass(frozen=True, slots=True)
class Fetched:
    """A downloaded object.

    - `name` is its role in the image, such as "manifest" or "layer 2".
    - `source` is the kind of source that the agent reported, such as "upstream", "peer" or "store".
    - `holder` is the name of the peer that served the object, or "".
    - `right` is True if the object has the expected digest and size.
    """

    name: str
    digest: Digest
    size: int
    source: str
    holder: str
    right: bool

    @property
    def server(self) -> str:
        """The source as text: `upstream`, `peer node-a` or `store`."""
        return f"{self.source} {self.holder}".strip()


class ProgressObserver(Protocol):
    """Receives the progress of a pull."""

    def begin(self, name: str, size: int) -> None:
        """Called when the object `name`, which has `size` bytes, is requested."""
        ...

    def advance(self, name: str, size: int) -> None:
        """Called when `size` more bytes of the object have arrived."""
        ...

    def end(self, fetched: Fetched) -> None:
        """Called when the whole object has arrived."""
        ...


async def pull(
    agent_url: str, repository: Repository, tag: Tag, progress: ProgressObserver, credentials: str | None = None
) -> list[Fetched]:
    """Pull an image through the agent at `agent_url`, and return its manifest, configuration and layers.

    `credentials` is a Basic Authorization header, or None for an anonymous pull.

    Raises `PullError` if a request fails. A wrong digest or size raises no `PullError`, so check each `Fetched.right`.
    """
    timeout = aiohttp.ClientTimeout(total=None, sock_connect=SILENCE_MAX_S, sock_read=SILENCE_MAX_S)
    async with aiohttp.ClientSession(agent_url, timeout=timeout, auto_decompress=False) as session:
        try:
            return await _Pull(session, repository, progress).run(tag, credentials)
        except (aiohttp.ClientError, TimeoutError) as error:
            raise PullError(f"{agent_url}: {reason(error)}") from error
        except ExceptionGroup as group:
            raise PullError(f"{agent_url}: {group.exceptions[0]}") from group


class _Pull:
    def __init__(self, session: aiohttp.ClientSession, repository: Repository, progress: ProgressObserver) -> None:
        self._session = session
        self._repository = repository
        self._progress = progress
        self._slots = asyncio.Semaphore(LAYERS_AT_ONCE)

    async def run(self, tag: Tag, credentials: str | None) -> list[Fetched]:
        digest, size = await self._resolve(tag, credentials)
        if size > MANIFEST_BYTES_MAX:
            raise PullError(f"the manifest has {size} bytes, more than {MANIFEST_BYTES_MAX}")
        data = bytearray()
        manifest = await self._fetch("manifest", Kind.MANIFEST, digest, size, data)
        document = json.loads(data)
        config = await self._fetch_described("config", document["config"])
        async with asyncio.TaskGroup() as tasks:
            layers = [
                tasks.create_task(self._fetch_described(f"layer {number}", descriptor))
                for number, descriptor in enumerate(document["layers"], 1)
            ]
        return [manifest, config, *(layer.result() for layer in layers)]

    async def _resolve(self, tag: Tag, credentials: str | None) -> tuple[Digest, int]:
        path = self._path(Kind.MANIFEST, tag)
        response = await self._session.head(path, headers={"Accept": OCI_MANIFEST})
        if response.status == 401 and credentials:
            self._session.headers["Authorization"] = await self._answer_challenge(response, credentials)
            response = await self._session.head(path, headers={"Accept": OCI_MANIFEST})
        if response.status != 200:
            raise TagRefusedError(f"tag {tag}: the agent answered {response.status}")
        return Digest.parse(response.headers["Docker-Content-Digest"]), int(response.headers["Content-Length"])

    async def _answer_challenge(self, refusal: aiohttp.ClientResponse, credentials: str) -> str:
        """Return the Authorization header that a 401 asks for: a token, or else the credentials themselves."""
        challenge = Challenge.find(refusal.headers.items())
        if challenge is None:
            return credentials
        headers = {"Authorization": credentials}
        async with self._session.get(challenge.url, headers=headers, raise_for_status=True) as response:
            return f"Bearer {(await response.json())['token']}"

    async def _fetch_described(self, name: str, descriptor: dict[str, str | int]) -> Fetched:
        async with self._slots:
            return await self._fetch(name, Kind.BLOB, Digest.parse(str(descriptor["digest"])), int(descriptor["size"]))

    async def _fetch(self, name: str, kind: Kind, digest: Digest, size: int, into: bytearray | None = None) -> Fetched:
        """Download and hash one object. Its bytes are appended to `into`, or discarded if `into` is None."""
        self._progress.begin(name, size)
        hasher = digest.hasher()
        received = 0
        async with self._session.get(self._path(kind, digest), headers={"Accept": f"{OCI_MANIFEST}, */*"}) as response:
            if response.status != 200:
                raise PullError(f"{name}: the agent answered {response.status}: {(await response.text())[:200]}")
            async for chunk in response.content.iter_any():
                received += len(chunk)
                hasher.update(chunk)
                if into is not None:
                    into += chunk
                self._progress.advance(name, len(chunk))
        fetched = Fetched(
            name,
            digest,
            received,
            response.headers.get(SOURCE_HEADER, "unknown"),
            unquote(response.headers.get(HOLDER_HEADER, "")),
            hasher.hexdigest() == digest.hex and received == size,
        )
        self._progress.end(fetched)
        return fetched

    def _path(self, kind: Kind, reference: Digest | Tag) -> str:
        return f"/v2/{self._repository.name}/{kind.value}/{reference}?ns={self._repository.registry}"
