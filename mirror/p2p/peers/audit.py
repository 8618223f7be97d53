"""Checks whether a suspect holder really has wrong bytes, by downloading the holder's copy and hashing it.

A holder is suspect when the runtime did not commit a blob that came from it (`mirror.p2p.peers.quarantine`). The
runtime's retry is served from another source if there is one, so the retry proves nothing about the suspect. An audit
runs beside the retry and keeps no bytes. If its download completes, it either blames the holder or clears it.
"""

import asyncio
import logging
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mirror.core.content.source import read_chunks
from mirror.core.content.trace import RequestTrace
from mirror.core.errors import CorruptError, SourceError
from mirror.core.threads import in_thread_or_here

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.core.content.download_request import DownloadRequest
    from mirror.core.content.source import Request
    from mirror.core.oci import Digest
    from mirror.p2p.cluster.members import Holder
    from mirror.p2p.peers.quarantine import Quarantine, TrustedIndex
    from mirror.p2p.peers.source import Peers

SUSPECTS_MAX: Final = 3
"""The maximum number of suspects that are audited for one retry. Each audit downloads the blob once more."""

log = logging.getLogger("mirror.peers.audit")


class Audits:
    """Runs audits in the background, one download at a time, until `aclose`."""

    def __init__(self, quarantine: Quarantine, index: TrustedIndex, peers: Peers) -> None:
        self._quarantine = quarantine
        self._index = index
        self._peers = peers
        self._running: dict[Digest, asyncio.Task[None]] = {}
        self._downloading = asyncio.Lock()

    def start(self, request: DownloadRequest) -> None:
        """Start auditing the suspect holders of the requested blob, unless an audit of that blob is already running."""
        digest = request.digest
        if digest in self._running or not (suspects := self._index.suspects(digest)):
            return
        # Request the whole blob, and keep the audit's attempts out of the records of the runtime's request.
        whole = replace(request.in_part(None), missed=set(), trace=RequestTrace())
        task = self._running[digest] = asyncio.create_task(self._audit(suspects[:SUSPECTS_MAX], whole))
        task.add_done_callback(lambda _: self._running.pop(digest))

    async def aclose(self) -> None:
        """Cancel the audits."""
        tasks = list(self._running.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _audit(self, suspects: Sequence[Holder], request: Request) -> None:
        for holder in suspects:
            name = holder.target.name
            try:
                async with self._downloading:
                    await self._verify(holder, request)
            except CorruptError:
                self._quarantine.blame(request.digest, [name])
            except (SourceError, OSError) as error:  # no evidence: the next retry audits it again
                log.info("cannot verify the copy of %s on %s: %s", request.digest, name, error)
            else:
                self._quarantine.clear(request.digest, name)

    async def _verify(self, holder: Holder, request: Request) -> None:
        content = await self._peers.open_at(holder, request)
        hasher = request.digest.hasher()
        try:
            if content.source != "peer":
                raise SourceError("the peer no longer has it, and is downloading it again")
            async with aclosing(read_chunks(content.body)) as chunks:
                async for chunk in chunks:
                    await in_thread_or_here(hasher.update, chunk)
        finally:
            await content.body.aclose()
        if hasher.hexdigest() != request.digest.hex:
            raise CorruptError(f"the bytes from {holder.target.name} are not {request.digest}")
