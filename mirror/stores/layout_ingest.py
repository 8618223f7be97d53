"""An object on its way into an image layout: `layout_files.PartialBlob`, whose blocking calls are made in threads."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.core.threads import NoThreadError, in_thread

if TYPE_CHECKING:
    import socket
    from collections.abc import Awaitable, Callable, Sequence

    from mirror.stores.layout_files import PartialBlob


class LayoutIngest:
    """An object on its way into the directory; see `mirror.stores.Ingest`."""

    keeps = True
    verifies = True

    def __init__(self, blob: PartialBlob, end: Callable[..., Awaitable[bool]]) -> None:
        self._blob = blob
        self._end = end
        self._ended = False

    @property
    def written(self) -> int:
        """How many bytes are there."""
        return self._blob.written

    async def write(self, chunks: Sequence[bytes]) -> bool:
        """Hash and write bytes, in a thread."""
        try:
            return not self._ended and await in_thread(self._blob.write, chunks)
        except NoThreadError:
            return False

    async def write_from(self, connection: socket.socket, wanted: int) -> int:
        """Hash and write what has come on a connection, in a thread."""
        return await in_thread(self._blob.write_from, connection, wanted)

    def take_from(self, connection: socket.socket, wanted: int) -> int:
        """The same in the caller's thread."""
        return self._blob.write_from(connection, wanted)

    async def put(self, chunk: bytes, position: int) -> None:
        """Write bytes beyond what is written, in a thread."""
        await in_thread(self._blob.put, chunk, position)

    async def put_from(self, connection: socket.socket, wanted: int, position: int) -> int:
        """The same with what has come on a connection."""
        return await in_thread(self._blob.put_from, connection, wanted, position)

    async def extend(self, stop: int) -> bool:
        """Hash what was put there, in a thread."""
        try:
            return not self._ended and await in_thread(self._blob.extend, stop)
        except NoThreadError:
            return False

    def reader(self) -> int:
        """A descriptor that reads what was written, also after the object was kept or given up."""
        return self._blob.reader()

    async def commit(self) -> bool:
        """Keep the object if its bytes have its digest; false when the disk was full, or after `abort`."""
        if self._ended:
            return False
        self._ended = True
        return await self._end(self._blob, keep=True)

    async def abort(self) -> None:
        """Give the object up."""
        if not self._ended:
            self._ended = True
            await self._end(self._blob, keep=False)
