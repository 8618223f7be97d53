"""Gives random access to the regular files of a tar archive, and follows links to them. Nothing is extracted."""

import os
import posixpath
import tarfile
from contextlib import closing
from typing import IO, TYPE_CHECKING, Any, cast

from mirror.push.archives import limits
from mirror.push.archives.compression import MAGIC_BYTES, compression_of, decompressed
from mirror.push.archives.limits import ArchiveError, Budget
from mirror.push.archives.temporary_copy import TemporaryCopy

if TYPE_CHECKING:
    from contextlib import ExitStack

    from mirror.core.disk import DiskGuard


class Tar:
    """A tar archive, whose files are readable until `stack` closes.

    The constructor reads the table of contents, and raises `ArchiveError` and `OSError`. A piped or compressed archive
    is first copied to a temporary file of at most `bytes_max` bytes. `is_cut` is true if the archive lacks its end
    marker.
    """

    def __init__(self, stack: ExitStack, stream: IO[bytes], bytes_max: int, guard: DiskGuard) -> None:
        self._copy = None
        if not _is_plain_file(stream):
            self._copy = stack.enter_context(closing(TemporaryCopy(decompressed(stream), bytes_max, guard)))
        file = self._copy or stream
        _check_start(file.read(tarfile.BLOCKSIZE))
        file.seek(0)
        self._members: dict[str, tarfile.TarInfo] = {}
        self._released: set[int] = set()
        try:
            end = self._read_contents(_Headers(file))
        except (tarfile.TarError, ValueError, OverflowError, IndexError, RecursionError) as error:
            is_cut = "unexpected end" in str(error) or "truncated" in str(error)
            raise ArchiveError(limits.CUT if is_cut else f"the tar archive is damaged: {error}") from error
        # The limits of `_Headers` must not apply to the contents of the files.
        self._tar.fileobj = cast("Any", file)
        file.seek(end)
        self.is_cut = file.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE)
        if self._copy:
            self._copy.finish()

    @property
    def is_temporary(self) -> bool:
        """Whether the files take space in a temporary copy."""
        return self._copy is not None

    def size(self, name: str) -> int | None:
        """Return the size of a file, or None if the archive has no regular file of that name."""
        member = self._find(name)
        return None if member is None else member.size

    def open(self, name: str) -> IO[bytes]:
        """Open a file. It must exist: check with `size` first. Raises `ArchiveError` if it was released."""
        member = self._find(name)
        file = self._tar.extractfile(member) if member else None
        assert member is not None
        assert file is not None
        if member.offset_data in self._released:
            raise ArchiveError(f"{name} was sent, but the cluster no longer has it; load the archive again")
        return file

    def release(self, name: str, size: int) -> None:
        """Free the first `size` bytes of a file in the temporary copy. The file cannot be opened again afterwards.

        Does nothing for a sparse file, or if there is no temporary copy.
        """
        member = self._find(name)
        if self._copy and member is not None and member.sparse is None:
            self._released.add(member.offset_data)
            self._copy.release(member.offset_data, member.offset_data + min(size, member.size))

    def _read_contents(self, headers: _Headers) -> int:
        """Read the table of contents. Returns the offset after the last entry."""
        entries = Budget(limits.ENTRIES_MAX, "entries (is it from `docker export`, not `docker save`?)")
        holes = Budget(limits.HOLE_BYTES_MAX, "bytes of holes in sparse files")
        pieces = Budget(limits.SPARSE_PIECES_MAX, "pieces of sparse files")
        self._tar = tar = tarfile.TarFile(fileobj=cast("Any", headers))
        while member := tar.next():
            headers.begin_entry()
            entries.spend(1)
            Budget(limits.GLOBAL_FIELDS_MAX, "global header fields").spend(len(tar.pax_headers))
            for path in (member.name, member.linkname):
                Budget(limits.PATH_BYTES_MAX, "bytes in a path").spend(len(os.fsencode(path)))
            # `stored` is the entry's size in the archive. A sparse file stores only the (offset, size) pieces listed.
            stored = tar.offset - member.offset_data
            sparse = cast("list[tuple[int, int]]", member.sparse or [])
            if min(member.size, stored, *(min(piece) for piece in sparse)) < 0:
                raise ValueError("an entry has a negative size")
            if member.isreg():
                pieces.spend(len(sparse))
                holes.spend(max(0, member.size - stored))
                if (member.size if member.sparse is None else sum(size for _, size in sparse)) > stored:
                    raise ValueError("an entry is larger than its data")
            # `tar` keeps each member in memory.
            member.pax_headers = {}
            member.uname = ""
            member.gname = ""
            self._members[posixpath.normpath(member.name)] = member
        return tar.offset

    def _find(self, name: str) -> tarfile.TarInfo | None:
        """Return the entry of a regular file, following symbolic and hard links within the archive."""
        for _ in range(limits.LINKS_MAX):
            member = self._members.get(posixpath.normpath(name))
            if member is None or not (member.issym() or member.islnk()):
                return member if member is not None and member.isreg() else None
            name = posixpath.join(posixpath.dirname(name) if member.issym() else "", member.linkname)
        return None


class _Headers:
    """A file wrapper that limits how many header bytes `tarfile` reads.

    `tarfile` keeps headers of any size in memory.
    """

    def __init__(self, file: IO[bytes] | TemporaryCopy) -> None:
        self._file = file
        self._all = Budget(limits.HEADERS_BYTES_MAX, "bytes of tar headers")
        self.tell = file.tell
        self.begin_entry()

    def begin_entry(self) -> None:
        self._entry = Budget(limits.HEADER_BYTES_MAX, "bytes in the headers of one entry")

    def seek(self, position: int) -> int:
        Budget(limits.UNPACKED_BYTES_MAX, "bytes").spend(position)
        return self._file.seek(position)

    def read(self, size: int) -> bytes:
        if size < 0:
            raise ValueError("a header has a negative size")
        self._entry.spend(size)
        self._all.spend(size)
        return self._file.read(size)


def _is_plain_file(stream: IO[bytes]) -> bool:
    """Whether a stream can be read in place: it is seekable, at its start, and not compressed."""
    if not stream.seekable() or stream.tell():
        return False
    head = stream.read(MAGIC_BYTES)
    stream.seek(0)
    return not compression_of(head)


def _check_start(head: bytes) -> None:
    """Raise `ArchiveError` unless `head` is the start of a tar file. The message says what the input seems to be."""
    if not head:
        raise ArchiveError("the input is empty; with `kubectl exec`, add -i")
    if head[257:262] == b"ustar":
        return
    try:
        tarfile.TarInfo.frombuf(head, "utf-8", "replace")  # the oldest format has a checksum, but no magic number
    except tarfile.TarError, ValueError:
        if head.startswith((b"\xff\xfe", b"\xef\xbb\xbf")):
            problem = "the archive was saved as text, as PowerShell's > does; use `docker save --output FILE`"
        else:
            kind = "a zip file" if head.startswith(b"PK\3\4") else "not a tar file"
            problem = f"this is {kind}; expected the output of `docker save` or an OCI archive"
        raise ArchiveError(problem) from None
