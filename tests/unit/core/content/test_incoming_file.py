"""The bytes that an `IncomingFile` reports as written are right, whatever fails."""

import errno
import os
import random
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from io import FileIO
from pathlib import Path

import pytest

from mirror.core.content.incoming_file import IncomingFile
from mirror.core.content.socket_to_file import WriteError
from mirror.core.oci import Digest

DATA = random.Random(3).randbytes(200_000)
DIGEST = Digest.of(DATA)


def incoming(path: Path, digest: Digest | None = DIGEST) -> IncomingFile:
    return IncomingFile(lambda: FileIO(path, "x+"), digest, lambda _file, _start, _stop: None)


@contextmanager
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        yield ours, theirs


@pytest.mark.parametrize("digest", [DIGEST, None], ids=["hashed", "spliced"])
def test_bytes_go_to_their_own_offset_wherever_a_reader_left_the_files_position(
    tmp_path: Path, digest: Digest | None
) -> None:
    file = incoming(tmp_path / "file", digest)
    file.write([DATA[:50_000], DATA[50_000:100_000]])
    reader = file.reader()
    os.lseek(reader, 7, os.SEEK_SET)
    with pair() as (ours, theirs):
        theirs.sendall(DATA[100_000:150_000])
        while file.written < 150_000:
            file.write_from(ours, 150_000 - file.written)
    os.lseek(reader, 7, os.SEEK_SET)
    file.write([DATA[150_000:]])
    assert os.pread(reader, len(DATA) + 1, 0) == DATA
    os.close(reader)
    assert file.finish() == (DIGEST.hex if digest else "")


@pytest.mark.parametrize("failure", [OSError(errno.EIO, "bad disk"), MemoryError(), RuntimeError("a mistake")])
def test_no_write_is_accepted_after_one_has_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: Exception
) -> None:
    file = incoming(tmp_path / "file")
    file.write([DATA[:100]])
    reader = file.reader()
    write, calls = os.pwrite, 0

    def failing(descriptor: int, data: bytes, position: int) -> int:
        nonlocal calls
        calls += 1
        if calls == 2:
            raise failure
        return write(descriptor, data[:30], position)

    monkeypatch.setattr(os, "pwrite", failing)
    with pytest.raises(WriteError if isinstance(failure, OSError) else type(failure)):
        file.write([DATA[100:200]])
    monkeypatch.setattr(os, "pwrite", write)
    assert file.written == 100
    with pytest.raises(WriteError):
        file.write([DATA[100:200]])
    assert os.pread(reader, 100, 0) == DATA[:100]
    os.close(reader)
    assert not file.finish()


def test_a_connection_that_fails_before_its_first_byte_changes_nothing(tmp_path: Path) -> None:
    file = incoming(tmp_path / "file")
    file.write([DATA[:100]])
    with pair() as (ours, theirs):
        with pytest.raises(BlockingIOError):
            file.write_from(ours, 100)
        theirs.close()
        assert file.write_from(ours, 100) == 0
    file.write([DATA[100:]])
    assert file.finish() == DIGEST.hex


def test_bytes_are_copied_if_no_pipe_can_be_created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.EMFILE, "too many open files")

    monkeypatch.setattr(os, "pipe2", full)
    file = incoming(tmp_path / "file", None)
    with pair() as (ours, theirs):
        theirs.sendall(DATA[:100])
        assert file.write_from(ours, 1000) == 100
    file.finish()
    assert (tmp_path / "file").read_bytes() == DATA[:100]


@pytest.mark.parametrize("late", [DATA[1000:], bytes(10) + DATA[1010:]], ids=["right", "wrong"])
def test_the_digest_is_that_of_the_file_also_when_a_piece_covers_bytes_that_were_hashed(tmp_path, late):
    file = incoming(tmp_path / "file")
    file.write([DATA[:2000]])
    file.put(late, 1000)
    file.extend(len(DATA))
    assert file.finish() == Digest.of((tmp_path / "file").read_bytes()).hex
