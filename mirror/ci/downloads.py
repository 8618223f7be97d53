"""Downloads blobs for a job agent, so that every job gets them and jobs cannot starve the nodes' pulls.

A node sends blobs to only a few members at a time. Each of those members holds one of the node's *upload slots*
until its last byte. A node's own runtime reads fast and requests only three layers at a time, but a job may read slowly
and request many. So a job agent:

- downloads a blob completely and at full speed, and lets its clients read that copy.
- runs at most `DOWNLOADS_MAX` downloads at a time of blobs that other members hold. Further requests wait.
- streams a blob that does not fit its cache from the registry, separately for each client and at that client's speed.
  No other node reads from such a stream. If the registry is unavailable, the blob is streamed from a member instead,
  and then counts towards `DOWNLOADS_MAX`.

The right to run one download is a *download slot*, which the code calls a *turn* (`mirror.ci.fair_semaphore`).
Downloads from members and downloads from registries have separate slots.
"""

import asyncio
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from mirror.ci.fair_semaphore import FairSemaphore
from mirror.ci.rules import stays_with_mirror
from mirror.ci.single_flight import SingleFlight
from mirror.core.background_tasks import BackgroundTasks
from mirror.core.content.download_request import DownloadRequest
from mirror.core.content.resuming import resuming
from mirror.core.content.source import ObservedBody
from mirror.core.content.verification import IN_MEMORY_BYTES_MAX
from mirror.core.errors import NotFoundError, OverQuotaError, UnavailableError
from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import Kind
from mirror.p2p.transfers.single_flight import SharedSource

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from cachetools import TTLCache

    from mirror.ci.tokens import AuthenticatedRegistries
    from mirror.core.content.source import Body, Content, Request, Source
    from mirror.core.oci import Descriptor, Digest
    from mirror.p2p.transfers.single_flight import Transfers

DOWNLOADS_MAX: Final = 2
"""The maximum number of concurrent downloads from other members. Two downloads already fill a link, so a higher value
would mostly take bandwidth away from the nodes' pulls.
"""
REGISTRY_DOWNLOADS_MAX: Final = 32
"""The maximum number of concurrent downloads from registries into the cache. It is below the number of blobs that the
store writes at a time (`mirror.stores.oci_layout.INGESTS_MAX`), so that the store can keep every blob.
"""
REGISTRY_DOWNLOADS_PER_CLIENT_MAX: Final = 24
"""The maximum number of those downloads for one client."""
NO_SPACE_S: Final = 60.0
"""How long a blob that did not fit is streamed without caching, before the agent tries to cache it again."""
RETRY_PAUSES_S: Final[tuple[float, ...]] = (2.0, 4.0, 8.0, 16.0)
"""The pauses between the retries of a blob, for clients that cannot fall back to the registry.

Buildah and skopeo retry a registry's 429, but not the agent's 503, so the agent retries for them:

- The first retry follows any `UnavailableError`, so that a single failed request does not fail all the jobs that share
  it.
- Further retries follow only if the registry's rate limit was hit.
"""


class Downloads:
    """A `Source` that limits a job agent's concurrent downloads, and completes each at full speed.

    - `pull` is the agent's ordinary source. It downloads from `peers` and `registries` into `store` and `transfers`.
    - `is_remote` returns whether another member holds a blob that this agent lacks.
    - `registries` can use the operator's login (`job_auth_file`). If `pull` fails with a rate limit and there is such a
      login, the request is repeated directly at the registry.
    """

    def __init__(
        self,
        pull: Source,
        store: Source,
        transfers: Transfers,
        is_remote: Callable[[Digest], bool],
        *,
        peers: Source,
        registries: AuthenticatedRegistries,
    ) -> None:
        self._pull = pull
        self._store = store
        self._transfers = transfers
        self._is_remote = is_remote
        self._registries = registries
        self._direct = SharedSource(transfers, registries, registries)  # unlike `pull`, it ignores earlier errors
        self._member_turns = FairSemaphore(DOWNLOADS_MAX, DOWNLOADS_MAX)
        self._registry_turns = FairSemaphore(REGISTRY_DOWNLOADS_MAX, REGISTRY_DOWNLOADS_PER_CLIENT_MAX)
        self._uncached = _PassThrough(registries, peers, self._member_turns)
        self._starting: SingleFlight[tuple[Request, Content]] = SingleFlight()
        self._no_space: TTLCache[Hashable, bool] = expiring_cache(NO_SPACE_S)
        self._finishing = BackgroundTasks()

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object. This does not wait for a download slot, because a HEAD takes no upload slot on a node."""
        try:
            return await self._pull.resolve(request)
        except OverQuotaError:
            if not await self._registries.has_login(request.repository):
                raise
        return await self._registries.resolve(request)

    async def open(self, request: Request) -> Content:
        """Open an object, after waiting for a download slot if it needs one. Raises `SourceError`."""
        pauses_s = RETRY_PAUSES_S if request.kind is Kind.BLOB and stays_with_mirror(request) else ()
        # With a runtime's User-Agent, `pull` would read ahead, and those downloads would take no download slots.
        request = replace(request, user_agent="")
        try:
            return await self._open(self._pull, request)
        except UnavailableError as error:
            failure = error
        if isinstance(failure, OverQuotaError) and await self._registries.has_login(request.repository):
            pauses_s = (0.0, *pauses_s)  # another node may have hit the rate limit without the account
        for pause_s in pauses_s:
            await asyncio.sleep(pause_s)
            with suppress(OverQuotaError):
                return await self._open(self._direct, request)
        raise failure

    async def _open(self, source: Source, request: Request) -> Content:
        """Open an object. If a blob is not in the store, first start its download from `source`.

        The client reads from that download, and not from `source`. It gets a stream of its own if the blob does not fit
        the cache, or if its range is far ahead of the download.
        """
        if request.kind is Kind.MANIFEST:
            return await source.open(request)
        with suppress(NotFoundError):
            await self._store.resolve(request)
            return await self._pull.open(request)
        whole = request.in_part(None)
        started = None
        if not self._no_space.get(request.digest):
            started = await self._start_in_turn(source, whole)
        # Check again: starting the download may have shown that the blob does not fit.
        if not self._no_space.get(request.digest):
            with suppress(NotFoundError):  # the range is far ahead of the download
                copy = await self._open_copy(request)
                # Take only the bytes from `copy`, and keep the source that `started` names. The request that started
                # the download then counts as a cache miss, even if the blob is in the store by now.
                return replace(started, positions=copy.positions, body=copy.body) if started else copy
        return resuming(self._uncached, request, await self._uncached.open(request))

    async def _open_copy(self, request: Request) -> Content:
        """Open this agent's copy of a blob, which may still be arriving."""
        if request.range is None:
            return await self._pull.open(request)
        return await self._transfers.join(request) or await self._store.open(request)

    async def _start_in_turn(self, source: Source, request: Request) -> Content | None:
        """Wait for a download slot, and start the download.

        Returns the source's response, which is already closed, or None if another request started the download.
        """
        digest = request.digest
        async with AsyncExitStack() as turn:
            # A blob that already has a transfer needs no slot. Any other takes a slot for its likely source.
            if self._transfers.descriptor(request) is None and not self._is_remote(digest):
                await turn.enter_async_context(self._registry_turns.take(digest))
            # A member may have received the blob during that wait.
            if self._transfers.descriptor(request) is None and self._is_remote(digest):
                await turn.enter_async_context(self._member_turns.take(digest))
            start = partial(self._start, source, request)
            starter, content = await self._starting.run((request.repository, digest), start)
            self._finishing.start(self._hold_until_downloaded(turn.pop_all(), digest))
        return content if starter is request else None

    async def _start(self, source: Source, request: Request) -> tuple[Request, Content]:
        """Start the download of a whole blob, or record in `_no_space` that it does not fit.

        Concurrent requests share the result. It includes `request`, so that each can tell whether it was the starter.
        """
        content = await source.open(request)
        size = content.descriptor.size
        is_complete = content.source == "store" or (size is not None and size <= IN_MEMORY_BYTES_MAX)
        fits = is_complete or self._transfers.run_ahead(request)
        await content.body.aclose()
        if not fits:
            self._no_space[request.digest] = True
            self._transfers.end_unread(request.repository.registry, [request.digest])
        return request, content

    async def _hold_until_downloaded(self, turn: AsyncExitStack, digest: Digest) -> None:
        """Keep the download slot until the download ends. The download continues even if all its clients have left."""
        async with turn:
            for transfer in [each for _, each in self._transfers if each.content.descriptor.digest == digest]:
                with suppress(UnavailableError):
                    await transfer.reach(transfer.size - 1)


class _PassThrough:
    """Streams an uncached blob to one client: from the registry, or from a peer if the registry is unavailable."""

    def __init__(self, registries: Source, peers: Source, turns: FairSemaphore) -> None:
        self._registries = registries
        self._peers = peers
        self._turns = turns

    async def resolve(self, request: Request) -> Descriptor:
        return await self._registries.resolve(request)

    async def open(self, request: Request) -> Content:
        # `hashes=True` says that the client verifies the bytes. Hashing them here would take 8 MB for each stream.
        request = replace(DownloadRequest.of(request), hashes=True)
        try:
            return await self._registries.open(request)
        except UnavailableError:
            with suppress(NotFoundError):
                async with AsyncExitStack() as turn:
                    await turn.enter_async_context(self._turns.take())
                    content = await self._peers.open(request)
                    content.body = _BodyWithTurn(content.body, turn.pop_all())
                    return content
            raise


class _BodyWithTurn(ObservedBody):
    """A body that releases its download slot when it is closed."""

    def __init__(self, body: Body, turn: AsyncExitStack) -> None:
        super().__init__(body)
        self._turn = turn

    async def aclose(self) -> None:
        async with self._turn:
            await super().aclose()
