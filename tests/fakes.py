"""The fakes that the tests of the data path share. They work in real and in simulated time."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field

from mirror.content.pieces import Piece
from mirror.content.source import Content, Request
from mirror.errors import SourceError, UnavailableError
from mirror.oci import OCTET_STREAM, Descriptor, Digest, Kind, Repository

DATA = random.Random(9).randbytes(12_000_000)
DIGEST = Digest.of(DATA)
BLOB = Request(Repository("registry.test", "lib/app"), Kind.BLOB, DIGEST)
CHUNK_BYTES = 100_000


@dataclass
class FakeRegistry:
    """Serves `data` for any digest.

    Its connections go silent at `open_until` and break at `fails_at`. Each of `failures` fails one request.
    """

    data: bytes = DATA
    open_until: int = len(DATA)
    given: int = 0
    fails_at: int | None = None
    failures: list[SourceError] = field(default_factory=list)
    opened: list[Request] = field(default_factory=list)
    closed: int = 0
    unshared: int = 0
    origin: str = "upstream"
    relays: list[str] = field(default_factory=list)
    only_reader: bool = False
    silence_s: float = float("inf")

    async def resolve(self, request: Request) -> Descriptor:
        raise AssertionError("a transfer only opens its source")

    async def open(self, request: Request) -> Content:
        self.opened.append(request)
        await asyncio.sleep(0.01)
        if self.failures:
            raise self.failures.pop(0)
        positions = request.range.resolve(len(self.data)) if request.range else range(len(self.data))
        return Content(
            Descriptor(OCTET_STREAM, request.digest, len(self.data)),
            positions,
            FakeConnection(self, positions),
            self.origin,
            relays=[*self.relays],
            unshared=self._count_unshared,
            only_reader=self.only_reader,
        )

    def _count_unshared(self) -> None:
        self.unshared += 1


@dataclass
class FakePeer(FakeRegistry):
    """The same as another node."""

    origin: str = "peer"
    name: str = "holder"

    async def open(self, request: Request) -> Content:
        content = await super().open(request)
        content.holder, content.givers, content.stream = self.name, [self.name], content.body
        return content


@dataclass
class FakeConnection:
    """One response of a fake: a body, and a `mirror.content.source.Stream`."""

    source: FakeRegistry
    positions: range
    came: int = 0
    left: bool = False
    is_closed: bool = False

    async def pieces(self) -> AsyncGenerator[Piece, None]:
        source, clock = self.source, asyncio.get_running_loop().time
        while (position := self.positions.start + self.came) < self.positions.stop:
            if self.left or (source.fails_at is not None and position >= source.fails_at):
                raise UnavailableError("the connection broke")
            since = clock()
            while position >= source.open_until:
                await asyncio.sleep(0.005)
                if self.is_closed or self.left or clock() - since > source.silence_s:
                    raise UnavailableError("the connection was silent")
            chunk = source.data[position : min(position + CHUNK_BYTES, self.positions.stop, source.open_until)]
            await asyncio.sleep(0)
            self.came += len(chunk)
            source.given = max(source.given, position + len(chunk))
            yield chunk

    def leave(self) -> None:
        self.left = True

    async def aclose(self) -> None:
        self.source.closed += not self.is_closed
        self.is_closed = True
