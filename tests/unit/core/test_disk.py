"""The disk guard against the kubelet's thresholds. `statvfs` is faked, because a test cannot create a large disk."""

import errno
import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mirror.config.settings.settings import load
from mirror.core import disk
from mirror.core.disk import Disk, DiskGuard, NoSpaceError, Space
from mirror.core.options import SettingsError

GB = 1_000_000_000


def describe(monkeypatch, *, size, free, inodes=1_000_000, free_inodes=900_000):
    found = os.statvfs_result((1, 1, size, free, free, inodes, free_inodes, free_inodes, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: found)


@given(st.integers(1000, 10**13), st.floats(0, 1), st.integers(1000, 10**9), st.floats(0, 1))
def test_the_guard_never_allows_writes_that_make_a_kubelet_evict(size, free_share, inodes, free_inode_share):
    free, free_inodes = int(size * free_share), int(inodes * free_inode_share)
    with pytest.MonkeyPatch.context() as monkeypatch:
        describe(monkeypatch, size=size, free=free, inodes=inodes, free_inodes=free_inodes)
        allowed = DiskGuard(kubelet=True).available(disk.Path("/"))
    assert allowed.bytes <= 0 or free - allowed.bytes > 0.15 * size
    assert allowed.inodes <= 0 or free_inodes - allowed.inodes > 0.05 * inodes


def test_a_large_disk_that_is_nine_tenths_full_is_usable_only_without_a_kubelet(monkeypatch, tmp_path):
    describe(monkeypatch, size=200 * GB, free=20 * GB)
    DiskGuard(kubelet=False).check(tmp_path, 10 * GB)
    with pytest.raises(NoSpaceError, match=r"space: 1 MB needed, 20,000 MB free, disk_free_min keeps 34,000 MB$"):
        DiskGuard(kubelet=True).check(tmp_path, 1)


@pytest.mark.parametrize("kubelet", [True, False])
@pytest.mark.parametrize(
    ("setting", "left"), [("7%", 18), ("12%", -7), ("2G", 51), ("0", 53), ("0%", 53), ("10.2 %", 2)]
)
def test_the_setting_is_the_space_that_stays_free(monkeypatch, tmp_path, kubelet, setting, left):
    describe(monkeypatch, size=500 * GB, free=53 * GB)
    guard = DiskGuard(load({"disk_free_min": setting}, {}, None).disk_free_min, kubelet=kubelet)
    assert guard.available(tmp_path).bytes == left * GB


@pytest.mark.parametrize("setting", ["12", "0.12", "101%", "-1%", "nan%", "much"])
def test_a_setting_that_is_neither_share_nor_size_is_refused(setting):
    with pytest.raises(SettingsError, match="such as 12%"):
        load({"disk_free_min": setting}, {}, None)


def test_inodes_run_out_before_bytes(monkeypatch, tmp_path):
    describe(monkeypatch, size=200 * GB, free=190 * GB, inodes=12_000, free_inodes=11_000)
    with pytest.raises(NoSpaceError, match="not enough free inodes") as refused:
        DiskGuard(kubelet=False).check(tmp_path, 154_000, files=10_800)
    assert refused.value.errno == errno.ENOSPC


def test_a_file_system_that_reports_no_size_has_no_limit(monkeypatch, tmp_path):
    describe(monkeypatch, size=0, free=0, inodes=0, free_inodes=0)
    assert DiskGuard(kubelet=True).available(tmp_path) == Space(disk.UNLIMITED, disk.UNLIMITED)


def test_two_writers_cannot_both_have_the_last_space(monkeypatch, tmp_path):
    describe(monkeypatch, size=100 * GB, free=27 * GB)
    guard = DiskGuard(kubelet=True)
    with guard.reserve(tmp_path / "pushed", 6 * GB, written=lambda: 0):
        with pytest.raises(NoSpaceError, match="keeps 17,000 MB, other writes need 6,000 MB"):
            guard.check(tmp_path / "layout", 6 * GB)
    assert guard.available(tmp_path).bytes == 10 * GB


def test_bytes_that_are_written_are_no_longer_reserved(monkeypatch, tmp_path):
    describe(monkeypatch, size=100 * GB, free=27 * GB)
    guard, written = DiskGuard(kubelet=True), 0
    with guard.reserve(tmp_path, 6 * GB, written=lambda: written):
        written = 5 * GB
        describe(monkeypatch, size=100 * GB, free=22 * GB)
        assert guard.available(tmp_path).bytes == 4 * GB


def test_a_directory_that_does_not_exist_is_on_the_disk_of_its_parent(tmp_path):
    assert Disk.of(tmp_path / "not" / "yet").device == tmp_path.stat().st_dev


def test_a_pod_or_the_socket_of_a_kubelet_means_a_kubelet_but_its_empty_directory_does_not(monkeypatch, tmp_path):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setattr(disk, "KUBELET_SOCKET", tmp_path / "kubelet.sock")
    assert not disk.has_kubelet()
    disk.KUBELET_SOCKET.touch()
    assert disk.has_kubelet()
    disk.KUBELET_SOCKET.unlink()
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "192.0.2.1")
    assert disk.has_kubelet()
