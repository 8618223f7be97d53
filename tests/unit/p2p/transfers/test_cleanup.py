"""When a transfer fails or is cancelled, no reader keeps waiting and nothing stays open."""

import asyncio
from dataclasses import dataclass, field, replace

import pytest

from mirror.core.budget import Budget
from mirror.core.content.download_request import DownloadRequest
from mirror.core.content.gaps import PieceMap
from mirror.core.content.resuming import resuming
from mirror.core.content.socket_to_file import finished
from mirror.core.content.source import Content, read_all
from mirror.core.errors import NoSourceLeftError, UnavailableError
from mirror.core.oci import OCTET_STREAM, ByteRange, Descriptor, Digest, Kind, Repository
from mirror.p2p.transfers.transfer import Transfer
from tests.support.simulated_time import run
from tests.support.transfers import spool_in
from tests.waiting import HANG_S

SIZE = 1_000_000
BLOB = DownloadRequest(Repository("registry.test", "lib/app"), Kind.BLOB, Digest.of(bytes(SIZE)), size=SIZE)
DESCRIPTOR = Descriptor(OCTET_STREAM, BLOB.digest, SIZE)


@dataclass
class Stalling:
    """A body that sends 1,000 bytes, and raises `error` when it is closed."""

    error: UnavailableError
    closed: asyncio.Event = field(default_factory=asyncio.Event)

    async def chunks(self):
        yield bytes(1000)
        await self.closed.wait()
        raise self.error

    async def aclose(self):
        self.closed.set()


@pytest.mark.parametrize("error", [NoSourceLeftError("paused"), UnavailableError("ended")])
async def test_a_reader_of_a_range_within_one_piece_learns_that_the_stream_has_failed(tmp_path, error):
    file = spool_in(tmp_path, 2 * SIZE).take(BLOB.digest, SIZE, verify=False)
    body, failed = Stalling(error), asyncio.Event()
    transfer = Transfer(
        Content(DESCRIPTOR, range(SIZE), body, "upstream"),
        file,
        lambda _: failed.set(),
        PieceMap(file, SIZE),
        copy=None,
        budget=Budget(),
    )
    try:
        await transfer.reach(999)
        part = await transfer.open(replace(BLOB, range=ByteRange(0, 4999)), verified=True)
        reading = asyncio.create_task(read_all(part.body, SIZE))
        body.closed.set()
        await failed.wait()
        with pytest.raises(UnavailableError):
            await asyncio.wait_for(reading, HANG_S)
    finally:
        await transfer.aclose()


async def test_a_write_is_finished_even_if_its_task_is_cancelled_twice():
    """An overdue piece is cancelled by its deadline, and again by `PieceMap.stop`. Its socket is closed next."""
    written = asyncio.Event()
    task = asyncio.create_task(finished(written.wait()))
    for _ in range(2):
        await asyncio.sleep(0.01)
        task.cancel()
    await asyncio.sleep(0.01)
    was_done = task.done()
    written.set()
    await asyncio.wait([task])
    assert not was_done


@pytest.mark.parametrize("turns", range(5))
def test_the_replacement_of_a_silent_registry_is_closed_when_the_reader_is_cancelled(turns):
    async def scene():
        silent, replacement = Stalling(UnavailableError("closed")), Stalling(UnavailableError("closed"))

        class Registry:
            async def open(self, request):
                return Content(DESCRIPTOR, range(request.range.first, SIZE), replacement, "upstream")

        content = resuming(Registry(), BLOB, Content(DESCRIPTOR, range(SIZE), silent, "upstream"))
        reading = asyncio.create_task(read_all(content.body, SIZE))
        await silent.closed.wait()
        for _ in range(turns):
            await asyncio.sleep(0)
        reading.cancel()
        await asyncio.wait([reading])
        assert replacement.closed.is_set()

    run(scene())
