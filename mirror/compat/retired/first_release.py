"""Adapters that offer signatures of the first release on today's code."""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Any, Protocol

from mirror.admin.api import routes
from mirror.core.content import socket_to_file
from mirror.core.content.expected_sizes import ExpectedSizes
from mirror.core.content.source import ObservedBody, Request
from mirror.core.observability import metrics
from mirror.core.oci import Digest, Kind, Repository
from mirror.upstream import source
from mirror.upstream.health import Condition

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Iterable
    from io import FileIO

    from gossip import Node
    from mirror.config.settings.settings import Settings
    from mirror.core.content.source import Body, Content, Source
    from mirror.core.oci import Descriptor
    from mirror.p2p.coordination.source import Herd
    from mirror.p2p.peers.source import Peers
    from mirror.stores import Store
    from mirror.upstream.challenge import Challenge


class Attesting(Protocol):
    """The registries, as authorization asked them."""

    async def attest(self, request: Request) -> Descriptor:
        """Ask the registry whether this client may have the object."""
        ...

    async def token_for_anybody(self, registry: str, challenge: Challenge) -> str:
        """An anonymous token."""
        ...


class Upstream(source.Upstream):
    """Has `attest`."""

    async def attest(self, request: Request) -> Descriptor:
        """The same as `authorize`."""
        return await self.authorize(request)


class Metered:
    """Reports how many bytes came from each registry. `Upstream` now does that itself."""

    def __init__(self, source: Upstream, fetched: Callable[[str, int], None]) -> None:
        self._source = source
        self._fetched = fetched

    async def resolve(self, request: Request) -> Descriptor:
        """As the source does."""
        return await self._source.resolve(request)

    async def attest(self, request: Request) -> Descriptor:
        """As the source does."""
        return await self._source.attest(request)

    async def token_for_anybody(self, registry: str, challenge: Challenge) -> str:
        """As the source does."""
        return await self._source.token_for_anybody(registry, challenge)

    async def open(self, request: Request) -> Content:
        """As the source does, with a body that reports its bytes."""
        content = await self._source.open(request)
        content.body = _MeteredBody(content.body, lambda size: self._fetched(request.repository.registry, size))
        return content


class _MeteredBody(ObservedBody):
    def __init__(self, body: Body, report: Callable[[int], None]) -> None:
        super().__init__(body)
        self._report = report

    def took(self, size: int) -> None:
        self._report(size)


class Sized:
    """`ExpectedSizes` as a wrapper around a source."""

    def __init__(self, source: Source, expect: Callable[[Request, Iterable[Digest]], None]) -> None:
        self._source = source
        self._sizes = ExpectedSizes(expect)

    async def resolve(self, request: Request) -> Descriptor:
        """As the source does."""
        return await self._source.resolve(request)

    async def open(self, request: Request) -> Content:
        """As the source does, with the size that a manifest gave."""
        return await self._sizes.learn(request, await self._source.open(self._sizes.expected(request)))


class LiveObserver(Protocol):
    """Receives the result of each reload."""

    def reloaded(self, *, good: bool) -> None:
        """The settings were read again."""
        ...


class SuspicionObserver(Protocol):
    """Receives suspected and wrong deliveries."""

    def suspected(self) -> None:
        """A delivery was not committed."""
        ...

    def blamed(self) -> None:
        """A peer sent wrong bytes."""
        ...


class Metrics(metrics.Metrics):
    """Has `suspicion`."""

    def suspicion(self) -> metrics.QuarantineObserver:
        """The same as `quarantine`."""
        return self.quarantine()


def crowded(self: Herd, request: Request | Digest | None = None, *, digest: Digest | None = None) -> bool:
    """`Herd.is_crowded`, which took a blob's digest in the first release."""
    asked = request or digest
    if isinstance(asked, Digest):
        asked = Request(Repository("docker.io", "any"), Kind.BLOB, asked)  # holders are found by digest alone
    if asked is None:
        raise TypeError("crowded() needs a request or a digest")
    return self.is_crowded(asked)


def answer_node(node: Node, settings: Settings, store: Store, peers: Peers, **callbacks: Any) -> routes.Answer:
    """`describe_node` as an answer of the local API. The callbacks are `refused` and `switches`."""
    condition = Condition(time.monotonic)
    return routes.answer_node(routes.describe_node(node, settings, store, peers, condition, **callbacks))


def splice(connection: socket.socket, wanted: int, file: int) -> int:
    """Write what arrives at the file's offset, and advance the offset."""
    position = os.lseek(file, 0, os.SEEK_CUR)
    size = socket_to_file.splice(connection, wanted, file, position)
    os.lseek(file, position + size, os.SEEK_SET)
    return size


def write_all(file: FileIO, part: bytes | memoryview) -> None:
    """Write all of it at the file's offset, and advance the offset."""
    socket_to_file.write_all(file.fileno(), part, file.tell())
    file.seek(len(part), os.SEEK_CUR)
