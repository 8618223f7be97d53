"""A store hashes a file at the second attempt to pull it."""

import asyncio
import errno
from dataclasses import replace
from unittest.mock import Mock

import pytest

from mirror.core.disk import DiskGuard
from mirror.core.oci import Digest
from mirror.stores import oci_layout, retries
from mirror.stores.containerd import damaged_pins
from mirror.stores.containerd.content import ContentDirectory
from mirror.stores.containerd.pin_order import Pin
from tests.unit.stores.fake_leases import add
from tests.unit.stores.layout_objects import asked, blobs_on_disk, keep
from tests.waiting import until


@pytest.mark.parametrize(
    ("reads", "expected"), [([0, 1, 2], []), ([0, 2, 4], [4]), ([0, 10, 30, 70], [10, 70]), ([0, 9000, 9010], [9010])]
)
def test_a_retry_comes_neither_at_once_nor_hours_later(reads, expected):
    recent = retries.Retries()
    assert [now for now in reads if recent.note(Digest.of(b"layer"), now)] == expected


async def test_the_layout_removes_a_damaged_layer_and_hashes_a_popular_one_once(tmp_path, monkeypatch, caplog):
    for blob in (b"good", b"bad"):
        assert await keep(oci_layout.OciLayout(tmp_path, 100, guard=DiskGuard()), blob)
    store, good, bad = oci_layout.OciLayout(tmp_path, 100, guard=DiskGuard()), Digest.of(b"good"), Digest.of(b"bad")
    store.blob_file(bad).write_bytes(b"rot")
    monkeypatch.setattr(retries, "RETRY_S_MIN", 1e-9)
    monkeypatch.setattr(oci_layout, "is_intact", hashing := Mock(wraps=oci_layout.is_intact))
    for digest in [good] * 6 + [bad] * 2:
        await (await store.open(replace(asked(digest), all_or_nothing=True))).body.aclose()
        await store._running.wait()
    assert blobs_on_disk(tmp_path) == {good}
    assert hashing.call_count == 2
    assert f"{bad} was removed from the store" in caplog.text


async def test_the_check_of_pins_outlasts_errors_odd_files_and_a_moved_directory(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(retries, "RETRY_S_MIN", 1e-9)
    monkeypatch.setattr(damaged_pins, "POLL_INTERVAL_S", 0.001)
    layer, content = add(tmp_path, b"layer"), ContentDirectory(tmp_path / "missing", 60)
    with monkeypatch.context() as patched:
        patched.setattr(damaged_pins, "Inotify", failing := Mock(side_effect=OSError(errno.EMFILE, "too many")))
        checking = asyncio.create_task(damaged_pins.DamagedPins(content, lambda: {layer: Pin(layer, 5, 0)}).run())
        await until(lambda: failing.call_count > 1)
    content.move(tmp_path)
    content.file(layer).write_bytes(b"other")
    content.file(layer).with_name("no digest \udcff").write_bytes(b"odd")
    directory = content.file(layer).parent
    await until(lambda: [each.read_bytes() for each in directory.iterdir()] and content.is_damaged(layer))
    assert caplog.text.count("cannot be checked for damage") == 1
    assert checking.cancel()
    await asyncio.wait([checking])
