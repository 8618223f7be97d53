"""Detects a stream's compression from its first bytes, and decompresses the stream without seeking."""

import bz2
import gzip
import io
import lzma
import zlib
from compression import zstd
from typing import IO, TYPE_CHECKING, Any, Final, cast

from mirror.push.archives.limits import COPY_BYTES, CUT, WINDOW_BYTES_MAX, ArchiveError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

MAGIC_BYTES: Final = 6
"""The number of leading bytes that are needed to detect the compression."""
_MAGIC: Final = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd", b"\xfd7zXZ\0": "xz", b"BZh": "bzip2"}


def compression_of(head: bytes) -> str:
    """Return "gzip", "zstd", "xz", "bzip2", or "" for no compression. `head` is a stream's first `MAGIC_BYTES`."""
    if head[1:4] == b"\x2a\x4d\x18" and head[0] >> 4 == 5:  # a skippable frame, with which pzstd begins
        return "zstd"
    return next((name for magic, name in _MAGIC.items() if head.startswith(magic)), "")


def decompressed(stream: IO[bytes]) -> IO[bytes]:
    """The rest of a stream, decompressed if it is compressed. Reading raises `ArchiveError` and `OSError`."""
    head = stream.read(MAGIC_BYTES)

    def raw() -> Iterator[bytes]:
        yield head
        yield from _chunks(stream)

    return _as_file(_checked(_DECOMPRESSORS[compression_of(head)], _as_file(raw())))


def _checked(decompress: Callable[[IO[bytes]], Iterator[bytes]], stream: IO[bytes]) -> Iterator[bytes]:
    """Yield the decompressed chunks, and raise `ArchiveError` instead of each decompressor's own errors."""
    try:
        yield from decompress(stream)
    except EOFError as error:
        raise ArchiveError(CUT) from error
    except (OSError, zlib.error, lzma.LZMAError, zstd.ZstdError) as error:
        if getattr(error, "errno", None):  # from the disk, and not from a decompressor
            raise
        raise ArchiveError(f"the archive cannot be decompressed: {error}") from error


def _chunks(file: Any) -> Iterator[bytes]:
    while chunk := file.read(COPY_BYTES):
        yield chunk


def _decompressor(opener: Callable[[IO[bytes]], Any]) -> Callable[[IO[bytes]], Iterator[bytes]]:
    """Turn a function such as `gzip.open` into one that yields the decompressed chunks of a stream."""

    def decompress(stream: IO[bytes]) -> Iterator[bytes]:
        with opener(stream) as file:
            yield from _chunks(file)

    return decompress


def _xz(stream: IO[bytes]) -> Iterator[bytes]:
    """Decompress xz with a memory limit. `lzma.open` has no limit, and an xz header can demand 4 GB."""
    data = stream.read(COPY_BYTES)
    while compression_of(data[:MAGIC_BYTES]) == "xz":
        decompressor = lzma.LZMADecompressor(memlimit=WINDOW_BYTES_MAX)
        while not decompressor.eof:
            if decompressor.needs_input and not data and not (data := stream.read(COPY_BYTES)):
                raise EOFError
            yield decompressor.decompress(data, COPY_BYTES)
            data = b""
        # Another xz stream may follow, after some padding of zeros.
        data = (decompressor.unused_data + stream.read(512)).lstrip(b"\0")


_DECOMPRESSORS: Final[dict[str, Callable[[IO[bytes]], Iterator[bytes]]]] = {
    "": _chunks,
    "gzip": _decompressor(gzip.open),
    "zstd": _decompressor(zstd.open),
    "xz": _xz,
    "bzip2": _decompressor(bz2.open),
}


def _as_file(chunks: Iterator[bytes]) -> IO[bytes]:
    return cast("IO[bytes]", io.BufferedReader(_ChunkReader(chunks)))


class _ChunkReader(io.RawIOBase):
    """A readable file whose bytes come from an iterator of chunks."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or memoryview(next(self._chunks, b""))
        count = min(len(buffer), len(rest))
        buffer[:count] = rest[:count]
        self._rest = rest[count:]
        return count
