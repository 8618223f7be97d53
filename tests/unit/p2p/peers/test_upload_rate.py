"""Uploads stay below the configured rate, and each gets its share."""

import asyncio
import random
import time
from pathlib import Path

import aiohttp
import pytest

from mirror.core.disk import DiskGuard
from mirror.core.observability.metrics import Metrics
from mirror.core.oci import Digest
from mirror.p2p.peers.upload_rate import ROUND_S, SAVED_S, TURN_BYTES_MAX, TURN_BYTES_MIN, RateLimitedSource, UploadRate
from mirror.pull.oci_api.endpoints import create_registry
from mirror.stores.oci_layout import OciLayout
from tests.support.serving import serving

MEGABYTE = 1_000_000
DATA = random.Random(4).randbytes(6 * MEGABYTE)
DIGEST = Digest.of(DATA)


def store(tmp_path: Path) -> OciLayout:
    blobs = tmp_path / "blobs" / "sha256"
    blobs.mkdir(parents=True)
    (blobs / DIGEST.hex).write_bytes(DATA)
    return OciLayout(tmp_path, 10 * MEGABYTE, guard=DiskGuard())


def url(base: str) -> str:
    return f"{base}/v2/lib/app/blobs/{DIGEST}?ns=registry.test"


def test_slices_follow_each_other_at_the_rate_and_little_capacity_is_saved() -> None:
    rate = UploadRate(1000)
    assert rate.book(500, now=100.0) == 0
    assert rate.book(500, now=100.0) == pytest.approx(0.5 - SAVED_S)
    assert rate.book(500, now=100.2) == pytest.approx(1.0 - SAVED_S - 0.2)
    assert rate.book(500, now=200.0) == 0
    assert rate.book(1, now=200.0) == pytest.approx(0.5 - SAVED_S)


@pytest.mark.parametrize("bytes_per_s", [1, 10**6, 10**8, 10**12])
def test_slices_shrink_so_that_each_upload_sends_one_per_round(bytes_per_s: int) -> None:
    rate = UploadRate(bytes_per_s)
    for rate.uploads in (1, 64, 1000):
        assert TURN_BYTES_MIN <= rate.turn_bytes <= TURN_BYTES_MAX
        assert rate.turn_bytes == TURN_BYTES_MIN or rate.turn_bytes * rate.uploads <= bytes_per_s * ROUND_S


@pytest.mark.slow
async def test_several_uploads_together_keep_to_the_rate_and_share_it_evenly(tmp_path: Path) -> None:
    bytes_per_s = 12 * MEGABYTE
    rate = UploadRate(bytes_per_s)
    app = create_registry(RateLimitedSource(store(tmp_path), rate), Metrics().listener("peer"))
    ended = []

    async def fetch(session: aiohttp.ClientSession, base: str) -> bytes:
        async with session.get(url(base)) as response:
            data = await response.read()
        ended.append(time.monotonic())
        return data

    async with serving(app) as base, aiohttp.ClientSession() as session:
        began = time.monotonic()
        got = await asyncio.gather(*(fetch(session, base) for _ in range(4)))
    assert got == [DATA] * 4
    least_s = 4 * len(DATA) / bytes_per_s
    assert ended[-1] - began >= least_s - SAVED_S - 4 * rate.turn_bytes / bytes_per_s
    assert ended[0] - began >= 0.6 * (ended[-1] - began)  # one after the other, the first would end at 0.25
    assert rate.uploads == 0


async def test_a_range_has_the_same_bytes_when_it_is_sent_in_slices(tmp_path: Path) -> None:
    rate = UploadRate(50 * MEGABYTE)
    app = create_registry(RateLimitedSource(store(tmp_path), rate), Metrics().listener("peer"))
    headers = {"Range": "bytes=1000-1500000"}
    async with serving(app) as base, aiohttp.ClientSession() as session:
        async with session.get(url(base), headers=headers) as response:
            assert response.status == 206
            assert await response.read() == DATA[1000:1500001]


@pytest.mark.slow
async def test_a_closed_upload_releases_its_share(tmp_path: Path) -> None:
    rate = UploadRate(MEGABYTE)
    app = create_registry(RateLimitedSource(store(tmp_path), rate), Metrics().listener("peer"))
    async with serving(app) as base:
        async with aiohttp.ClientSession() as session, session.get(url(base)) as response:
            await response.content.read(1)
            assert rate.uploads == 1
        async with asyncio.timeout(10):
            while rate.uploads:
                await asyncio.sleep(0.02)
