"""Copies a stream to a temporary file, so that `skvaller load` can seek in it: most archives have the manifest last.

The copy grows only as far as it is read, so a file that is not an archive is refused after its first block. The copy
shrinks again as the layers are sent to the agent (`release`). So the copy and the agent's blobs together need little
more space than the uncompressed archive.
"""

import mmap
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

from mirror.core.error_text import describe_error
from mirror.push.archives.limits import COPY_BYTES, ArchiveError, LimitError

if TYPE_CHECKING:
    from mirror.core.disk import DiskGuard

TRAILER_BYTES_MAX: Final = 16 * 1024 * 1024
"""The maximum number of bytes that `finish` reads after the end of the archive."""
_ADVICE: Final = "load it from an uncompressed file, which needs no copy"


class TemporaryCopy:
    """A seekable copy of a stream, in an unnamed file of at most `bytes_max` bytes.

    Reading raises `ArchiveError` and `OSError`.
    """

    def __init__(self, stream: IO[bytes], bytes_max: int, guard: DiskGuard) -> None:
        self._stream = stream
        self._bytes_max = bytes_max
        self._guard = guard
        self._directory = Path(tempfile.gettempdir())
        self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 (see `close`)
        self._length = self._position = self._allowed = 0

    def close(self) -> None:
        """Delete the copy."""
        self._file.close()

    def seekable(self) -> bool:
        """Return True."""
        return True

    def tell(self) -> int:
        """The position of the next read."""
        return self._position

    def seek(self, position: int) -> int:
        """Set the position, from the start."""
        self._position = position
        return position

    def read(self, size: int) -> bytes:
        """Read `size` bytes, or fewer at the end of the stream."""
        self._copy_until(self._position + size)
        data = os.pread(self._file.fileno(), size, self._position)
        self._position += len(data)
        return data

    def finish(self) -> None:
        """Read and discard the rest of the stream, up to `TRAILER_BYTES_MAX`.

        A compressed stream has its checksum at the end. Also, the program that writes to the pipe waits until its
        output has been read.
        """
        for _ in range(TRAILER_BYTES_MAX // COPY_BYTES):
            if not self._stream.read(COPY_BYTES):
                break
        # The copy's file is positioned at its end, so later reads find no further bytes and leave the stream alone.
        self._stream = self._file

    def release(self, start: int, end: int) -> None:
        """Free the disk space of a range, which then reads as zeros.

        This works only on Linux, on most file systems. Elsewhere it does nothing.
        """
        start += -start % mmap.ALLOCATIONGRANULARITY
        end -= end % mmap.ALLOCATIONGRANULARITY
        if start < end and hasattr(mmap, "MADV_REMOVE"):
            with suppress(OSError, OverflowError), mmap.mmap(self._file.fileno(), end - start, offset=start) as pages:
                pages.madvise(mmap.MADV_REMOVE)

    def _copy_until(self, end: int) -> None:
        """Extend the copy to `end` bytes, or to the end of the stream if that comes first."""
        if end > self._bytes_max:
            raise LimitError(
                f"the archive unpacks to more than {self._bytes_max:,} bytes, which is the limit; {_ADVICE}"
            )
        while self._length < end and (chunk := self._stream.read(min(COPY_BYTES, end - self._length))):
            try:
                # Check the free space again after each `COPY_BYTES`, because other programs use the disk too.
                # `_allowed` is the length up to which the last check is trusted.
                if self._length + len(chunk) > self._allowed:
                    self._guard.check(self._directory, end - self._length, files=0)
                    self._allowed = self._length + COPY_BYTES
                rest = memoryview(chunk)
                while rest:
                    rest = rest[self._file.write(rest) :]
            except OSError as error:
                problem = f"cannot copy the archive to {self._directory}: {describe_error(error)}"
                raise ArchiveError(f"{problem}; set TMPDIR, or {_ADVICE}") from error
            self._length += len(chunk)
