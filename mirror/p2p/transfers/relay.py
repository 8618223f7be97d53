"""A blob that is passed from a holder to one local client without a copy. It becomes a transfer only if other nodes
want it.

Writing a copy to the spool costs two thirds of the throughput, and usually no other node wants the blob. If one does,
this node can serve it only from a transfer. Without a transfer, the holder would have to send the whole blob to both
nodes. There are two cases:

- The other node wants the blob in order. It needs the first bytes, which this node has not kept. So a new transfer
  *restarts* the download at the first byte. Past `RESTART_PART_MAX` or `RESTART_S_MAX` a restart would cost the local
  client too much, so the relay continues, and the other node must use another source.
- The other node wants pieces. It can get the first pieces elsewhere, so only the rest of the blob becomes a transfer.

Once there is a transfer, the local client's response continues from it (`Content.successor`,
`mirror.core.content.resuming`).
"""

import asyncio
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mirror.core.errors import LeftBehindError, UnavailableError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from mirror.core.content.chunks import Chunk
    from mirror.core.content.download_request import DownloadRequest
    from mirror.core.content.source import Content, Source
    from mirror.p2p.transfers.spool import SpoolFile
    from mirror.p2p.transfers.transfer import Transfer

RESTART_PART_MAX: Final = 1 / 3
"""The largest share of a blob that may have been relayed when the download is restarted. That share is fetched twice.

From a half on, the client would finish sooner by sharing the holder's bandwidth with the other node.
"""
RESTART_S_MAX: Final = 5.0
"""The maximum age of a relay that may be restarted. The client waits about as long for the new transfer to catch up."""


class Relay:
    """A response body that passes on the body of `content`, which `source` opened for `request`.

    - `file` is the spool file that was reserved in case the rest of the blob is exchanged in pieces, or None. The
      request then has a map of those pieces in `request.gaps`, and `gaps.wanted` says whether other nodes want pieces.
    - `share` starts a transfer that writes the rest of the blob into that file. It returns None if the blob already has
      a transfer.
    - `over` is called when the relay ends.
    """

    def __init__(
        self,
        request: DownloadRequest,
        source: Source,
        content: Content,
        *,
        file: SpoolFile | None,
        share: Callable[[Content, SpoolFile], Transfer | None],
        over: Callable[[Relay], None],
    ) -> None:
        assert content.positions is not None
        self.request = request
        self.source = source
        self.replacing = asyncio.Lock()
        """Held while the transfer that replaces this relay is being opened."""
        self._relayed = replace(content)
        self._size = content.positions.stop
        self._file = file
        self._share = share
        self._over = over
        self._transfer: Transfer | None = None
        self._began_at = asyncio.get_running_loop().time()

    def restart(self) -> DownloadRequest | None:
        """Return the request for a transfer from the first byte.

        Return None if it is too late for that, if the body is not a stream from a peer, or if other nodes want pieces.
        """
        stream = self._relayed.stream
        gaps = self.request.gaps
        if stream is None or (gaps is not None and gaps.wanted):
            return None
        age_s = asyncio.get_running_loop().time() - self._began_at
        if age_s > RESTART_S_MAX or stream.came > RESTART_PART_MAX * self._size:
            return None
        return replace(self.request, gaps=None, slot_at=self._relayed.holder, missed=set())

    def move_to(self, transfer: Transfer) -> None:
        """End the holder's response, so that the reader continues from `transfer`."""
        assert self._relayed.stream is not None
        self._transfer = transfer
        self._relayed.stream.leave()

    def unshare(self) -> None:
        """Do nothing, because a relay has released its leases at its start."""

    async def successor(self, position: int) -> Content | None:
        """Return the content from `position` on, after the holder's response has ended early.

        If `move_to` ended it, the rest comes from the transfer that was passed there.

        Otherwise the rest comes from a better source, or the result is None if no such source has taken over. That
        source is normally relayed too. But if other nodes want pieces, a new transfer writes it into `file`, and the
        rest comes from that transfer.

        Raises `LeftBehindError` if a transfer cannot serve the rest.
        """
        gaps = self.request.gaps
        if self._file is not None and gaps is not None:
            gaps.pieces.skip(position)  # the bytes before `position` were relayed, so this node has no copy of them
        if self._transfer is None:
            other = await self._relayed.successor(position)
            if other is None or self._file is None or gaps is None or not gaps.wanted:
                return other  # none, or a faster source that is relayed as well
            self._file.skip(position)
            self._transfer = self._share(other, self._file)
            if self._transfer is None:
                raise LeftBehindError("the rest cannot be shared")
            self._file = None
        rest = range(position, self._size)
        return replace(self._transfer.content, positions=rest, body=self._transfer.take_over(rest))

    async def chunks(self) -> AsyncGenerator[Chunk]:
        """Yield the holder's bytes."""
        try:
            async with aclosing(self._relayed.body.chunks()) as chunks:
                async for chunk in chunks:
                    yield chunk
        except UnavailableError:
            # Wait for a transfer that is being opened. Resuming beside it would download the blob twice.
            async with self.replacing:
                raise

    async def release(self) -> None:
        """Unregister the relay, stop exchanging pieces, and free the file that was reserved for them."""
        self._over(self)
        file = self._file
        self._file = None
        if file is not None and self.request.gaps is not None:
            try:
                await self.request.gaps.stop(for_good=True)
            finally:
                await file.abort()

    async def aclose(self) -> None:
        """Close the holder's response."""
        try:
            await self.release()
        finally:
            await self._relayed.body.aclose()
