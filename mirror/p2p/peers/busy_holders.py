"""Waits for a busy holder when no other source has the object.

A holder that many nodes ask at once can take seconds to answer. Nodes normally leave it after half a second, because
the registry is faster then. If the registry fails too, short retries would only lengthen the holder's queue, and none
would be answered in time. So the agent sends one *patient* request, which no failed probe ends.

Usually only the object's leader asks the registry. So only that node waits here, and the others follow it.

The wait ends at the first of these events:

- The holder answers, or its connection fails.
- The holder is down and no longer counts as busy (`mirror.p2p.peers.health`), or gossip has found it dead.
- The registry answers a retry.
- The runtime turns out to reach the registry, so that it can fall back.
- `WAIT_S` has passed.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from operator import call
from typing import TYPE_CHECKING, Final, Protocol

from mirror.core.errors import RefusedError, SourceError, UnavailableError
from mirror.core.oci import Digest
from mirror.p2p.peers.hedging import HedgeDelay, Race
from mirror.p2p.peers.source import discard
from mirror.p2p.peers.upload_slots import OVERTAKING_WAIT_S

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from mirror.core.content.source import Content, Request, Source
    from mirror.core.oci import Descriptor, Repository
    from mirror.p2p.cluster.members import Holder
    from mirror.p2p.peers.source import Peers

WAIT_S: Final = 22.0
"""The longest wait for a busy holder. It is a little less than `mirror.pull.oci_api.endpoints.ANSWER_S_MAX`."""
POLL_S: Final = 0.25
"""How often a waiting request checks that its holder is still there."""


class RuntimeRoute(Protocol):
    """The runtime's own way to a registry. `mirror.pull.outages.detection.Outages` implements it."""

    async def can_fall_back(self, repository: Repository, error: UnavailableError, /) -> bool:
        """Find out whether the runtime would get past this failure of the agent."""
        ...


class BusyHolders:
    """Wraps the registries, and waits for a busy holder if a registry is unavailable or lacks the object."""

    def __init__(self, upstream: Source, peers: Peers, runtime: RuntimeRoute) -> None:
        self._upstream = upstream
        self._peers = peers
        self._runtime = runtime

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object at the registry, or else at a busy holder. Raises the registry's error."""
        try:
            return await self._upstream.resolve(request)
        except SourceError as error:
            ask = partial(self._peers.resolve_at, request=request, is_patient=True)
            if found := await self._wait(request, error, ask, self._upstream.resolve):
                return found
            raise

    async def open(self, request: Request) -> Content:
        """Open an object at the registry, or else at a busy holder. Raises the registry's error."""
        try:
            return await self._upstream.open(request)
        except SourceError as error:
            if found := await self.open_after(request, error):
                return found
            raise

    async def open_after(self, request: Request, error: SourceError) -> Content | None:
        """Wait for a busy holder after the registry's `error`. Return None if there is none, or if the wait fails."""
        # Ask for a stream with an extra upload slot, because a refusal would send this node to the end of the queue.
        stream = replace(request, gaps=None)
        ask = partial(self._peers.open_at, request=stream, waited_s=OVERTAKING_WAIT_S, is_patient=True)
        return await self._wait(request, error, ask, self._upstream.open)

    async def _wait[T: Content | Descriptor](
        self,
        request: Request,
        error: SourceError,
        ask_holder: Callable[[Holder], Awaitable[T]],
        ask_registry: Callable[[Request], Awaitable[T]],
    ) -> T | None:
        # After any other error the runtime has a way of its own: it can log in, or ask a cache that the agent cannot.
        if not (isinstance(error, UnavailableError) or (isinstance(error, RefusedError) and error.status == 404)):
            return None
        if not isinstance(request.reference, Digest) or not (holders := self._peers.busy_holders(request.digest)):
            return None
        race: Race[Callable[[], Awaitable[T | None]], T | None] = Race(call, discard, HedgeDelay())
        async with race:
            race.start(partial(_until_answered, ask_holder, holders[0]))
            race.start(partial(self._until_gone, holders[0], request.digest))
            if isinstance(error, UnavailableError):
                race.start(partial(_until_recovered, ask_registry, request, error.retry_s))
                race.start(partial(self._until_fallback, request.repository, error))
            first = await race.next(may_hedge=False)
            assert first is not None
            return first[1].result()

    async def _until_gone(self, holder: Holder, digest: Digest) -> None:
        name = holder.target.name
        paths = self._peers.paths
        # A holder that is up again may no longer count as busy, and its answer is then on the way.
        while self._peers.holds(name, digest) and (paths.is_busy(name) or not paths.closed_s(name)):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    async def _until_fallback(self, repository: Repository, error: UnavailableError) -> None:
        if not await self._runtime.can_fall_back(repository, error):
            await asyncio.Future()  # another event has to end the wait


async def _until_answered[T: Content | Descriptor](ask: Callable[[Holder], Awaitable[T]], holder: Holder) -> T | None:
    with suppress(SourceError, OSError):  # a timeout is an OSError too
        async with asyncio.timeout(WAIT_S):
            return await ask(holder)
    return None


async def _until_recovered[T: Content | Descriptor](
    ask: Callable[[Request], Awaitable[T]], request: Request, retry_s: float
) -> T:
    """Repeat a request for as long as the registry's errors invite a retry. Raises the registry's refusal."""
    while retry_s:
        await asyncio.sleep(retry_s)
        try:
            return await ask(request)
        except UnavailableError as error:
            retry_s = error.retry_s
    return await asyncio.Future[T]()  # another event has to end the wait
