"""Adapters that provide the signatures of the first release on top of the current code."""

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
from mirror.upstream.health import RegistryHealth

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Iterable
    from io import FileIO

    from gossip import Node
    from mirror.admin.api.handler import Answer
    from mirror.config.settings.settings import Settings
    from mirror.core.content.source import Body, Content, Source
    from mirror.core.oci import Descriptor
    from mirror.p2p.coordination.source import Herd
    from mirror.p2p.peers.source import Peers
    from mirror.stores import Store
    from mirror.upstream.challenge import Challenge


class Attesting(Protocol):
    """The registry operations that authorization needed in the first release."""

    async def attest(self, request: Request) -> Descriptor:
        """Ask the registry whether this client may have the object."""
        ...

    async def token_for_anybody(self, registry: str, challenge: Challenge) -> str:
        """Fetch an anonymous token."""
        ...


class Upstream(source.Upstream):
    """`Upstream` with `attest`, the former name of `authorize`."""

    async def attest(self, request: Request) -> Descriptor:
        """Call `authorize`."""
        return await self.authorize(request)


class Metered:
    """Reports how many bytes came from each registry. `Upstream` now does that itself."""

    def __init__(self, source: Upstream, fetched: Callable[[str, int], None]) -> None:
        self._source = source
        self._fetched = fetched

    async def resolve(self, request: Request) -> Descriptor:
        """Delegate to the wrapped source."""
        return await self._source.resolve(request)

    async def attest(self, request: Request) -> Descriptor:
        """Delegate to the wrapped source."""
        return await self._source.attest(request)

    async def token_for_anybody(self, registry: str, challenge: Challenge) -> str:
        """Delegate to the wrapped source."""
        return await self._source.token_for_anybody(registry, challenge)

    async def open(self, request: Request) -> Content:
        """Open the object at the wrapped source, and report its bytes as they are read."""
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
        """Delegate to the wrapped source."""
        return await self._source.resolve(request)

    async def open(self, request: Request) -> Content:
        """Open the object at the wrapped source, expecting the size that a manifest listed."""
        return await self._sizes.learn(request, await self._source.open(self._sizes.expected(request)))


class LiveObserver(Protocol):
    """An observer of attempts to reload the settings."""

    def reloaded(self, *, good: bool) -> None:
        """Record that the settings were read again. `good` is whether they were valid."""
        ...


class SuspicionObserver(Protocol):
    """An observer of blobs from peers that may be corrupt, or that proved to be corrupt."""

    def suspected(self) -> None:
        """Record that the runtime did not commit a blob that a peer had delivered."""
        ...

    def blamed(self) -> None:
        """Record that a peer sent wrong bytes."""
        ...


class Metrics(metrics.Metrics):
    """`Metrics` with `suspicion`, the former name of `quarantine`."""

    def suspicion(self) -> metrics.QuarantineObserver:
        """Call `quarantine`."""
        return self.quarantine()


def crowded(self: Herd, request: Request | Digest | None = None, *, digest: Digest | None = None) -> bool:
    """`Herd.crowded`, the former name of `has_few_holders`. It also takes a blob's digest, as in the first release."""
    wanted = request or digest
    if isinstance(wanted, Digest):
        wanted = Request(Repository("docker.io", "any"), Kind.BLOB, wanted)  # holders are found by digest alone
    if wanted is None:
        raise TypeError("crowded() needs a request or a digest")
    return self.has_few_holders(wanted)


def answer_node(node: Node, settings: Settings, store: Store, peers: Peers, **callbacks: Any) -> Answer:
    """Wrap `describe_node` as a handler of the local API. The callbacks are `refused` and `switches`."""
    condition = RegistryHealth(time.monotonic)
    return routes.answer_node(routes.describe_node(node, settings, store, peers, condition, **callbacks))


def splice(connection: socket.socket, wanted: int, file: int) -> int:
    """Splice received bytes into the file at its current offset, and advance the offset."""
    position = os.lseek(file, 0, os.SEEK_CUR)
    size = socket_to_file.splice(connection, wanted, file, position)
    os.lseek(file, position + size, os.SEEK_SET)
    return size


def write_all(file: FileIO, part: bytes | memoryview) -> None:
    """Write all of `part` at the file's current offset, and advance the offset."""
    socket_to_file.write_all(file.fileno(), part, file.tell())
    file.seek(len(part), os.SEEK_CUR)
