"""`open_cached` and `read_cached` succeed immediately for what the kernel has cached, and return None otherwise."""

from __future__ import annotations

import ctypes
import errno
import os
from pathlib import Path

import pytest

from mirror.compat.retired import cached_files
from mirror.compat.retired.cached_files import open_cached, read_cached
from tests.support.page_cache import needs_nowait

DATA = os.urandom(100_000)
TRIES = 1000
MISSES_MAX = 40
"""With equal chances, the reference call misses this often before ours misses once in about one of 2**40 runs."""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    file = tmp_path / "blob"
    file.write_bytes(DATA)
    return file


def test_a_file_that_was_just_written_is_opened_and_read_immediately(file: Path) -> None:
    descriptor = open_cached(str(file))
    if descriptor is None:
        old = tuple(int(part) for part in os.uname().release.split(".")[:2]) < (5, 12)
        assert old or ctypes.get_errno() in {errno.ENOSYS, errno.EPERM}, "its name is in the cache"
        pytest.skip("this kernel has no openat2 with RESOLVE_CACHED, or does not allow it")
    assert os.read(descriptor, 10) == DATA[:10]
    assert not os.get_inheritable(descriptor)
    assert read_cached(descriptor, 0, len(DATA)) in {DATA, None}  # a filesystem may not be able to tell
    assert read_cached(descriptor, 7, 100) in {DATA[7:107], None}
    assert read_cached(descriptor, 0, len(DATA) + 1) is None
    assert read_cached(descriptor, 5, 0) == b""
    os.close(descriptor)


def test_a_missing_file_and_a_link_are_errors_as_with_os_open(file: Path) -> None:
    missing, link = file.with_name("missing"), file.with_name("link")
    link.symlink_to(file)
    for path, number in ((missing, errno.ENOENT), (link, errno.ELOOP)):
        try:
            assert open_cached(str(path)) is None  # the name is not in the cache
        except OSError as error:
            assert error.errno == number  # noqa: PT017 - either is right


def kernel_has_it(descriptor: int) -> bool:
    try:
        return os.preadv(descriptor, [bytearray(len(DATA))], 0, os.RWF_NOWAIT) == len(DATA)
    except BlockingIOError:
        return False


def evict(descriptor: int) -> None:
    os.pread(descriptor, len(DATA), 0)  # pages that are still being read ahead would stay
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


@needs_nowait
def test_pages_that_are_in_memory_are_read(file: Path) -> None:
    with file.open("rb") as opened:  # pages that are not yet written to the disk cannot be dropped
        assert kernel_has_it(opened.fileno())
        assert read_cached(opened.fileno(), 0, len(DATA)) == DATA


@needs_nowait
def test_pages_that_are_not_in_memory_are_not_waited_for(file: Path) -> None:
    """No single read is sure to miss, because a miss starts a read-ahead that a fast disk finishes within the call.

    So a direct preadv and `read_cached` take turns under the same conditions. `read_cached` must miss once before the
    direct call has missed `MISSES_MAX` times.
    """
    with file.open("rb") as opened:
        descriptor, misses = opened.fileno(), 0
        os.fsync(descriptor)
        for _ in range(TRIES):
            evict(descriptor)
            misses += not kernel_has_it(descriptor)
            evict(descriptor)
            data = read_cached(descriptor, 0, len(DATA))
            if data is None:
                return
            assert data == DATA
            assert misses < MISSES_MAX, "it waits for the disk"
    pytest.skip("this filesystem keeps everything in memory")


@pytest.mark.parametrize("number", [errno.EAGAIN, errno.ENOSYS, errno.EPERM])
def test_open_cached_returns_none_if_the_kernel_refuses_or_lacks_the_call(
    file: Path, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> int:
        ctypes.set_errno(number)
        return -1

    monkeypatch.setattr(cached_files, "_syscall", refuse)
    assert open_cached(str(file)) is None
