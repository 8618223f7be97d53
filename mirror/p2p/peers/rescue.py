"""If the registry fails or is silent, asks the holders again, whatever this agent thinks of them.

Slow, busy, down and suspect holders are normally skipped, because the registry is faster. Without the registry, any
holder is better than a failed pull. Suspects are safe to ask, because the caller hashes such a blob
(`mirror.p2p.peers.quarantine`). Usually only the object's leader asks the registry, so the other nodes follow it.

The requests are *patient*: a busy holder can take seconds to answer, and short retries would only lengthen its queue.
The wait ends at the first of these events:

- A holder answers.
- Each holder has failed, or is gone: gossip has dropped it, or probes find it neither busy nor slow, but unreachable.
- The registry answers a retry.
- The runtime turns out to reach the registry, so that it can fall back.
- `WAIT_S` has passed.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from operator import call
from typing import TYPE_CHECKING, Final

from mirror.core.content.download_request import DownloadRequest
from mirror.core.errors import RefusedError, SourceError, UnavailableError
from mirror.core.oci import Digest, Kind
from mirror.p2p.peers.hedging import HedgeDelay, Race
from mirror.p2p.peers.source import TRIES_MAX, discard
from mirror.p2p.peers.upload_slots import OVERTAKING_WAIT_S

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from mirror.core.content.source import Content, Request, Source
    from mirror.core.oci import Descriptor, Repository
    from mirror.p2p.cluster.members import Holder
    from mirror.p2p.peers.other_sources import Fallback
    from mirror.p2p.peers.source import Peers

    type Ask[T] = Callable[[], Awaitable[T]]
    type AskHolder[T] = Callable[[Holder], Awaitable[T]]

SILENT_S: Final = 5.0
"""How long a registry may be silent before the holders are asked too."""
WAIT_S: Final = 22.0
"""The longest wait for a holder. It is a little less than `mirror.pull.oci_api.endpoints.ANSWER_S_MAX`."""
POLL_S: Final = 0.25
"""How often a waiting request checks that its holder is still there."""
AGAIN_S: Final = 1.0
"""The pause before the holders are asked again while the registry is silent. One may have returned by then."""


@dataclass(frozen=True, slots=True)
class Rescue:
    """Asks `registry`, and then the holders and the `suspects`. Raises the registry's error if none of them helps.

    `can_fall_back` finds out whether the runtime would get past a failure of the agent.
    """

    registry: Source
    peers: Peers
    suspects: Callable[[Digest], Sequence[Holder]]
    fallback: Fallback
    can_fall_back: Callable[[Repository, UnavailableError], Awaitable[bool]]

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object."""
        ask_holder = partial(self.peers.resolve_at, request=request, is_patient=True)
        # A client like podman has not got the manifest yet, so it can still go to the registry.
        undecided = replace(request, all_or_nothing=False)
        return await self._ask(undecided, partial(self.registry.resolve, request), ask_holder)

    async def open(self, request: Request) -> Content:
        """Open an object."""
        request = DownloadRequest.of(request)
        if request.replaces_peer and request.range and request.range.last is not None:
            return await self.registry.open(request)  # a sample of the registry's speed
        return await self._ask(request, partial(self.registry.open, request), self._opener(request))

    async def open_after(self, request: DownloadRequest, error: SourceError) -> Content | None:
        """Like `open`, for a caller that has the registry's error already. Returns None if no source helps."""
        return await self._after(request, error, partial(self.registry.open, request), self._opener(request))

    def _opener(self, request: DownloadRequest) -> AskHolder[Content]:
        # Ask for a stream with an extra upload slot, because a refusal would send this node to the end of the queue.
        stream = replace(request, gaps=None)
        return partial(self.peers.open_at, request=stream, waited_s=OVERTAKING_WAIT_S, is_patient=True)

    async def _ask[T: Content | Descriptor](self, request: Request, registry: Ask[T], holder: AskHolder[T]) -> T:
        async def while_silent() -> T:
            await asyncio.sleep(SILENT_S)
            while (found := await self._ask_in_turn(request, self._holders(request), holder)) is None:  # noqa: ASYNC110
                await asyncio.sleep(AGAIN_S)
            return found

        try:
            return await _first(registry, while_silent)
        except SourceError as error:
            if found := await self._after(request, error, registry, holder):
                return found
            raise

    async def _after[T: Content | Descriptor](
        self, request: Request, error: SourceError, registry: Ask[T], holder: AskHolder[T]
    ) -> T | None:
        """Wait until the holders have answered, the registry recovers, or the runtime turns out to reach it."""
        holders = self._holders(request)
        if holders and not await self.fallback.is_dead_end(request, error):
            # The client can go on by itself. But an imported image may have only suspects, so ask those after a login.
            is_challenge = isinstance(error, RefusedError) and error.status == 401 and request.authorization is None
            holders = [] if is_challenge else [*self.suspects(request.digest)]
        if not holders:
            return None
        ways: list[Ask[T | None]] = [partial(self._ask_in_turn, request, holders, holder)]
        if isinstance(error, UnavailableError):
            ways += [partial(_until_recovered, registry, error.retry_s), partial(self._until_fallback, request, error)]
        return await _first(*ways)

    def _holders(self, request: Request) -> list[Holder]:
        if not isinstance(request.reference, Digest):
            return []
        return [*self.peers.ranked_holders(request.digest), *self.suspects(request.digest)]

    async def _ask_in_turn[T: Content | Descriptor](
        self, request: Request, holders: list[Holder], ask: AskHolder[T]
    ) -> T | None:
        """Ask the best holders in turn. If one is late, ask the next too."""

        async def ask_until_gone(holder: Holder) -> T | None:
            with suppress(SourceError, OSError):
                return await _first(partial(ask, holder), partial(self._until_gone, holder, request))
            return None

        holders = holders[:TRIES_MAX]
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S), Race(ask_until_gone, discard, HedgeDelay()) as race:
                while holders or race.running:
                    ended = await race.next(may_hedge=bool(holders)) if race.running else None
                    if ended is None:
                        race.start(holders.pop(0))
                    elif found := ended[1].result():
                        return found
        return None

    async def _until_gone(self, holder: Holder, request: Request) -> None:
        name = holder.target.name
        paths = self.peers.paths
        await self._until_late()  # a holder that counts as down may have recovered
        paths.look([name])
        while paths.may_answer(name) and name in {each.target.name for each in self._holders(request)}:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    async def _until_fallback(self, request: Request, error: UnavailableError) -> None:
        await self._until_late()  # a holder that answers at once saves the runtime's download, and the check
        is_committed = request.all_or_nothing and request.kind is Kind.BLOB
        if is_committed or not await self.can_fall_back(request.repository, error):
            await asyncio.Future()  # another event has to end the wait

    async def _until_late(self) -> None:
        await asyncio.sleep(self.peers.paths.health.timing.late_s_max)


async def _first[T: Content | Descriptor | None](*ways: Ask[T]) -> T:
    """Return the result of the way that ends first, or raise its error."""
    race: Race[Ask[T], T] = Race(call, discard, HedgeDelay())
    async with race:
        for way in ways:
            race.start(way)
        first = await race.next(may_hedge=False)
        assert first is not None
        try:
            return first[1].result()
        finally:
            del first  # the traceback of the task's error refers to this frame


async def _until_recovered[T](ask: Ask[T], retry_s: float) -> T:
    """Repeat a request for as long as the registry's errors invite a retry. Raises the registry's refusal."""
    while retry_s:
        await asyncio.sleep(retry_s)
        try:
            return await ask()
        except UnavailableError as error:
            retry_s = error.retry_s
    return await asyncio.Future[T]()  # another event has to end the wait
