"""Asks the peers that are normally skipped, when a registry fails or is silent."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from operator import call
from typing import TYPE_CHECKING, Final

from mirror.core.errors import RefusedError, SourceError, UnavailableError
from mirror.core.oci import Descriptor, Digest
from mirror.p2p.peers.health import TIMING
from mirror.p2p.peers.hedging import HedgeDelay, Race
from mirror.p2p.peers.source import Peers, discard

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from mirror.core.content.source import Content, Request, Source
    from mirror.p2p.cluster.members import Holder
    from mirror.p2p.peers.quarantine import TrustedIndex

SILENT_REGISTRY_S: Final = 5.0
"""How long a registry may be silent before a holder that has returned is asked too.

The registry's timeout would come too late for that, because it is only a second shorter than a client's wait.
"""


class LastResort:
    """Wraps the registries, and falls back to peers that are normally skipped when a registry fails.

    A holder has *returned* if it can be asked now, but was unknown or down when the registry was asked, or failed a
    probe that was running then.

    1. While the registry is silent, each holder that has returned or is only slow causes one request to the peers.
    2. If the registry's failure is a dead end (`mirror.p2p.peers.other_sources`), the slow holders are asked.
    3. If the registry is unavailable, the other holders that are down are probed again. The peers are asked if one is
       up, or if a holder has returned.
    4. After any failure of the registry, including a refusal or a 404, the holders that `index` suspects are asked.
       They are normally skipped because they may have wrong bytes. Asking them is safe because the caller hashes a blob
       that has suspects (`mirror.p2p.peers.quarantine`).

    If no step helps, the registry's error is raised. There is no fallback for a tag, and only step 2 applies to a 401
    for a client that has yet to send its credentials.
    """

    def __init__(self, upstream: Source, peers: Peers, index: TrustedIndex) -> None:
        self._upstream = upstream
        self._peers = peers
        self._index = index

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object at the registry, or at a normally skipped peer if the registry fails."""
        # A client like podman has not got the manifest yet, so it can still go to the registry.
        undecided = replace(request, all_or_nothing=False)
        return await self._first(undecided, lambda _: self._upstream.resolve(request), self._peers.resolve)

    async def open(self, request: Request) -> Content:
        """Open an object at the registry, or at a normally skipped peer if the registry fails."""
        return await self._first(request, self._upstream.open, self._peers.open)

    async def _first[T: Content | Descriptor](
        self,
        request: Request,
        ask_upstream: Callable[[Request], Awaitable[T]],
        ask_peers: Callable[[Request, Sequence[Holder]], Awaitable[T]],
    ) -> T:
        if not isinstance(request.reference, Digest):
            return await ask_upstream(request)
        usable_before = self._peers.usable_holders(request)
        recoveries = self._peers.paths.recoveries(usable_before)

        def returned() -> set[str]:
            recovered = {name for name, recovery in recoveries.items() if recovery.is_set()}
            return self._peers.usable_holders(request) - (usable_before - recovered)

        def returned_or_slow() -> set[str]:
            for each in self._peers.slow_holders(request):
                self._peers.paths.need(each.target.name)
            return returned()

        try:
            race: Race[Callable[[], Awaitable[T]], T] = Race(call, discard, HedgeDelay())
            async with race:
                race.start(partial(ask_upstream, request))
                race.start(partial(_until_served, partial(ask_peers, request, ()), returned_or_slow))
                first = await race.next(may_hedge=False)
                assert first is not None
                try:
                    return first[1].result()
                finally:
                    del first  # the traceback of the task's error refers to this frame
        except SourceError as error:
            if slow := await self._peers.accept_slow(request, error):
                with suppress(SourceError):
                    return await ask_peers(request, slow)
            if isinstance(error, RefusedError) and error.status == 401 and request.authorization is None:
                raise
            others = request.without(each.target.name for each in self._peers.slow_holders(request))
            if isinstance(error, UnavailableError) and (await self._peers.reopen(others) or returned()):
                with suppress(SourceError):
                    return await ask_peers(request, ())
            if suspects := [
                each for each in self._index.suspects(request.digest) if each.target.name not in request.left_out
            ]:
                with suppress(SourceError):
                    return await ask_peers(request, suspects)
            raise error


async def _until_served[T: Content | Descriptor](
    ask_peers: Callable[[], Awaitable[T]], returned: Callable[[], set[str]]
) -> T:
    """After `SILENT_REGISTRY_S`, ask the peers whenever `returned` names a further holder. The caller ends the wait."""
    await asyncio.sleep(SILENT_REGISTRY_S)
    tried: set[str] = set()
    while True:
        if further := returned() - tried:
            tried |= further
            with suppress(SourceError, OSError):  # the registry may still answer
                return await ask_peers()
        await asyncio.sleep(TIMING.reprobe_s_min)
