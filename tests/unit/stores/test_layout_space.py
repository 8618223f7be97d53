"""The layout store on a disk that is smaller than its limit."""

import os

import pytest

from mirror.core.disk import DiskGuard
from mirror.core.oci import Digest
from mirror.stores.oci_layout import OciLayout
from tests.unit.stores.layout_objects import asked, blobs_on_disk, keep


@pytest.fixture
def store(tmp_path, monkeypatch):
    """A store whose files take space on a disk of 10,000 bytes, of which others use 5,000. So it may write 3,300."""

    def statvfs(_):
        free = 5000 - sum(path.stat().st_size for path in tmp_path.glob("blobs/*/*"))
        return os.statvfs_result((1, 1, 10_000, free, free, 0, 0, 0, 0, 255))

    monkeypatch.setattr(os, "statvfs", statvfs)
    return OciLayout(tmp_path, 10**9, guard=DiskGuard(kubelet=True))


async def test_old_blobs_are_evicted_to_keep_the_disk_below_the_eviction_threshold(store, tmp_path):
    blobs = [bytes([number]) * 1000 for number in range(6)]
    for blob in blobs:
        assert await keep(store, blob)
    assert blobs_on_disk(tmp_path) == {Digest.of(blob) for blob in blobs[3:]}
    store.check()


async def test_a_blob_that_cannot_fit_evicts_nothing_and_is_logged_once(store, tmp_path, caplog):
    assert await keep(store, b"small" * 200)
    for number in range(3):
        assert await store.ingest(asked(Digest.of(bytes([number]))), 4000) is None
    assert blobs_on_disk(tmp_path) == {Digest.of(b"small" * 200)}
    assert caplog.text.count("not enough free space") == 1


async def test_blobs_in_flight_hold_their_space_until_they_end(store):
    first = await store.ingest(asked(Digest.of(b"first")), 2000)
    assert await store.ingest(asked(Digest.of(b"second")), 2000) is None
    await first.abort()
    assert await keep(store, bytes(2000))
