"""A spool disk that hangs delays the running downloads, and never makes a pull hang."""

import asyncio
import threading
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from mirror.core.content import incoming_file
from mirror.core.content.resuming import resuming
from mirror.core.content.source import Content, Request, read_all
from mirror.core.errors import UnavailableError
from mirror.core.oci import Digest
from mirror.p2p.transfers import single_flight, spool, transfer
from mirror.p2p.transfers.single_flight import InFlight
from mirror.p2p.transfers.spool import Spool
from tests.support.fakes import BLOB, DATA, DIGEST, Control, FakeRegistry
from tests.support.simulated_time import SimulatedLoop, run
from tests.support.transfers import spool_in
from tests.unit.p2p.transfers.place import Place, place
from tests.waiting import HANG_S, until

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable
    from pathlib import Path

SIZED = replace(BLOB, size=len(DATA))


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spool, "CHECK_S", 0.2)
    monkeypatch.setattr(transfer, "QUEUED_S", 0.01)
    monkeypatch.setattr(single_flight, "PIECES_FROM_BYTES", len(DATA))


class Disk:
    """Blocks the calling thread in the functions that were passed to `hang`, until the disk is thawed."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.thawed = threading.Event()
        self.blocked = 0
        self._monkeypatch = monkeypatch

    def hang(self, owner: object, name: str, when: Callable[..., bool] = lambda *_: True) -> None:
        call = getattr(owner, name)

        def hanging(*args: object) -> object:
            if when(*args):
                self.blocked += 1
                spool.CHECK_S = 0.02  # only now, so that a busy machine does not look like a hung disk
                self.thawed.wait()
            return call(*args)

        self._monkeypatch.setattr(owner, name, hanging)

    def hang_writes(self, start: int) -> None:
        self.hang(incoming_file, "write_all", lambda _file, _part, position: position >= start)


class Leading(FakeRegistry):
    """Records whether a response has released its lease."""

    released = False

    async def open(self, request: Request) -> Content:
        content = await super().open(request)
        content.control = Control(lambda: setattr(self, "released", True))
        return content


@asynccontextmanager
async def node(
    directory: Path, monkeypatch: pytest.MonkeyPatch, *, pieces: bool = False
) -> AsyncGenerator[tuple[Place, Disk]]:
    disk = Disk(monkeypatch)
    async with place(directory, pieces=pieces) as here:
        try:
            async with asyncio.timeout(HANG_S):
                yield here, disk
        finally:
            disk.thawed.set()


async def pull(here: Place, source: FakeRegistry, request: Request) -> bytes:
    """Read a blob as a local client does, which continues from the source if the transfer fails."""
    return await read_all(resuming(source, request, await here.open(source, request)).body, len(source.data))


@pytest.mark.slow
@pytest.mark.parametrize("pieces", [False, True])
@pytest.mark.parametrize("start", [0, len(DATA) // 2])
async def test_a_client_continues_from_another_source_when_a_write_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, start: int, pieces: bool
) -> None:
    source = Leading(DATA, len(DATA))
    async with node(tmp_path, monkeypatch, pieces=pieces) as (here, disk):
        disk.hang_writes(start)
        assert await pull(here, source, SIZED) == DATA
        assert source.released
        disk.thawed.set()
        await here.over()


@pytest.mark.slow
async def test_a_follower_is_sent_away_when_a_write_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with node(tmp_path, monkeypatch) as (here, disk):
        disk.hang_writes(len(DATA) // 2)
        client = await here.open(FakeRegistry(DATA, len(DATA)), SIZED)
        follower = await InFlight(here.transfers).open(SIZED)
        with pytest.raises(UnavailableError, match="hangs"):
            await read_all(follower.body, len(DATA))
        assert len(here.transfers) == 0
        await client.body.aclose()


@pytest.mark.slow
async def test_blobs_avoid_a_hung_disk_and_block_only_one_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node(tmp_path, monkeypatch) as (here, disk):
        disk.hang(Spool, "make")
        blobs = [DATA[:size] for size in (1_000_000, 2_000_000, len(DATA))]
        reads = (pull(here, FakeRegistry(data, len(data)), BLOB.by_digest(Digest.of(data))) for data in blobs)
        assert await asyncio.gather(*reads) == blobs
        assert disk.blocked == 1


@pytest.mark.slow
async def test_the_disk_is_used_again_when_it_responds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = spool_in(tmp_path, 10**9)
    async with node(tmp_path, monkeypatch) as (_, disk):
        disk.hang(Spool, "make")
        await files.prepare(len(DATA))
        assert files.take(DIGEST, len(DATA), verify=False) is None
        disk.thawed.set()
        await until(lambda: files.room_for(len(DATA)) == len(DATA))


def test_a_slow_call_that_makes_progress_does_not_hang(tmp_path: Path) -> None:
    async def scene() -> None:
        files, written = spool_in(tmp_path, 10**9), 0
        with files.watching(lambda: written):
            for _ in range(5):
                await asyncio.sleep((spool.HUNG_CHECKS - 2) * spool.CHECK_S)
                written += 1
            assert not files.hangs
            await asyncio.sleep((spool.HUNG_CHECKS + 2) * spool.CHECK_S)
            assert files.hangs
        assert not files.hangs

    run(scene())


def test_an_agent_without_cpu_does_not_take_its_own_delay_for_a_hung_disk(tmp_path: Path) -> None:
    async def scene() -> None:
        files, loop = spool_in(tmp_path, 10**9), asyncio.get_running_loop()
        assert isinstance(loop, SimulatedLoop)
        with files.watching():
            for _ in range(5):
                loop.jump(spool.HUNG_CHECKS * spool.CHECK_S)
                await asyncio.sleep(0)
            assert not files.hangs

    run(scene())
