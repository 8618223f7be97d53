"""How a job agent downloads blobs, so that jobs cannot starve the nodes' pulls.

A node has few upload slots, and a download holds one until its last byte. A node's own runtime reads fast, and asks for
three layers at a time. A job may do neither. So a job agent:

- downloads every blob whole and at full speed, and its clients read that copy. It never relays at a client's pace.
- answers 503 for a blob that it has no space for.
- downloads at most `DOWNLOADS_MAX` blobs from other members at a time. Further requests wait.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from mirror.content.notifier import Notifier
from mirror.content.verification import VERIFY_FIRST_BYTES_MAX
from mirror.errors import UnavailableError
from mirror.oci import Kind

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.content.source import Content, Request, Source
    from mirror.oci import Descriptor, Digest
    from mirror.transfers.single_flight import Transfers
    from mirror.transfers.transfer import Transfer

DOWNLOADS_MAX: Final = 2
"""Half of a node's default upload slots. Two downloads fill a link, so raising it mostly takes slots from the nodes."""


class Downloads:
    """A `Source` in front of `pull`, which fills `store` and `transfers`.

    `is_remote` says whether another member holds a blob that this agent lacks.
    """

    def __init__(self, pull: Source, store: Source, transfers: Transfers, is_remote: Callable[[Digest], bool]) -> None:
        self._pull = pull
        self._store = store
        self._transfers = transfers
        self._is_remote = is_remote
        self._turns: Counter[Digest] = Counter()  # the requests whose blob is being downloaded from a member
        self._turn_ended = Notifier()

    async def resolve(self, request: Request) -> Descriptor:
        """As `pull` does. That takes no upload slot."""
        return await self._pull.resolve(request)

    async def open(self, request: Request) -> Content:
        """Open an object from this agent's own copy. Raises as `pull` does."""
        request = replace(request, user_agent="")  # for a runtime's name, `pull` would read ahead past the limit
        if request.kind is Kind.MANIFEST:
            return await self._pull.open(request)
        content = await self._open_in_turn(request.in_part(None))
        # A small blob is read whole in order to verify it, and only a registry sends a blob without its size.
        needs_file = content.source != "store" and (content.descriptor.size or 0) > VERIFY_FIRST_BYTES_MAX
        if needs_file and not self._transfers.run_ahead(request):
            await content.body.aclose()
            self._transfers.end_unread(request.repository.registry, [request.digest])
            raise UnavailableError("this job agent has no space for the blob; raise jobs.diskGigabytes")
        if request.range is None:
            return content
        await content.body.aclose()
        if content.source not in {"store", "in_flight"}:
            self._transfers.unread(request)
        return await self._transfers.join(request) or await self._store.open(request)

    async def _open_in_turn(self, request: Request) -> Content:
        digest = request.digest
        while self._is_remote(digest) and digest not in self._turns and len(self._turns) >= DOWNLOADS_MAX:
            await self._turn_ended.wait()
        if not self._is_remote(digest):
            return await self._pull.open(request)
        self._turns[digest] += 1
        try:
            return await self._pull.open(request)
        finally:
            # The download continues without its client, and so does the turn.
            if transfer := self._unfinished(digest):
                transfer.tell_of(transfer.size - 1, partial(self._end_turn, digest))
            else:
                self._end_turn(digest)

    def _unfinished(self, digest: Digest) -> Transfer | None:
        running = (each for _, each in self._transfers if each.failure is None and each.readable < each.size)
        return next((each for each in running if each.content.descriptor.digest == digest), None)

    def _end_turn(self, digest: Digest) -> None:
        self._turns -= Counter([digest])  # this also deletes a count of zero
        self._turn_ended.notify()
