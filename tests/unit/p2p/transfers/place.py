"""One node's transfers, with their spool and a fake store."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from mirror.core.content.source import Content, Request, read_all
from mirror.core.oci import Digest
from mirror.p2p.transfers.single_flight import Transfers
from tests.support.fakes import BLOB, FakeRegistry, FakeStore
from tests.support.transfers import spool_in, transfers_of
from tests.waiting import HANG_S


@dataclass
class Place:
    transfers: Transfers
    corrupt: list[tuple[Digest, list[str], list[str]]]

    async def open(self, source: FakeRegistry, request: Request = BLOB, *, verify: bool = False) -> Content:
        return await self.transfers.open(request, source, source, verify=verify)

    async def read(self, source: FakeRegistry, request: Request = BLOB, *, verify: bool = False) -> bytes:
        return await read_all((await self.open(source, request, verify=verify)).body, len(source.data))

    async def over(self) -> None:
        """Wait until no transfer is left."""
        async with asyncio.timeout(HANG_S):
            while self.transfers._running:
                for each in self.transfers._running:
                    each.check()
                await asyncio.sleep(0.01)


@asynccontextmanager
async def place(directory: Path, bytes_max: int = 10**9, *, pieces: bool = False) -> AsyncGenerator[Place]:
    corrupt: list[tuple[Digest, list[str], list[str]]] = []
    async with transfers_of(
        spool_in(directory, bytes_max),
        FakeStore(),
        lambda digest, *who: corrupt.append((digest, *who)),
        pieces=lambda: pieces,
    ) as transfers:
        yield Place(transfers, corrupt)
