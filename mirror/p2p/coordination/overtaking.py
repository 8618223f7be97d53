"""A follower overtakes a slow uploader: it continues from that node's own source, at the same offset.

A node with a slow link or disk passes on every byte that it has. To its follower it looks like a slow registry, and
only a measurement tells the two apart. So a follower that could go faster downloads a sample from behind its uploader.

| the uploader | the sample comes from | if it is `FACTOR` times as fast, the follower |
|---|---|---|
| follows another node | that node, if it is ahead | continues there, in an extra upload slot |
| leads | the registry | takes over the lease; the old leader then follows it (`mirror.p2p.coordination.plan`) |
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from mirror.core.content.source import read_chunks
from mirror.core.content.trace import RequestTrace, What
from mirror.core.errors import RefusedError, SourceError
from mirror.core.oci import ByteRange
from mirror.p2p.cluster.keys import object_name
from mirror.p2p.coordination.messages import Claim, Lead, Look, Scope
from mirror.p2p.peers.ranking import Search
from mirror.p2p.peers.upload_slots import OVERTAKING_WAIT_S
from mirror.p2p.transfers.single_flight import WINDOW_FROM_BYTES
from mirror.upstream.challenge import Challenge

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from mirror.core.content.source import Content, Request, Source
    from mirror.p2p.cluster.members import Holder, Index
    from mirror.p2p.coordination.claims import Claims

    Open = Callable[[Request], Awaitable[Content]]
    GetToken = Callable[[str, Challenge], Awaitable[str]]

FACTOR: Final = 3.0
"""A sample is thrown away, so it is faster than a real download. A lower factor replaces healthy leaders."""
LEFT_S_MIN: Final = 10.0
SMALL_LEFT_S_MIN: Final = 30.0
"""A download that ends sooner is not worth a sample. The second applies if that exceeds its share of the blob."""
KEPT_UP_S: Final = 3.0
"""For so long this node's own runtime must not have been the limit."""
SAMPLE_SHARE: Final = 0.01
SAMPLE_BYTES_MIN: Final = 2_000_000
SAMPLE_BYTES_MAX: Final = 32_000_000
SAMPLE_S_MAX: Final = 2.0
"""A sample ends as soon as it is too slow, but the bytes that are in buffers by then are wasted too."""
AHEAD_S: Final = 4.0
"""A peer is asked for the bytes that are due in this time. In a healthy chain it lacks them, and sends nothing."""
PEER_S: Final = 1.0
REGISTRY_S: Final = 3.0
"""How long the first bytes of a sample may take."""
PEER_PAUSE_S: Final = 10.0
REGISTRY_SAMPLES_MAX: Final = 3
"""A source is sampled again when the rate has halved. A peer is also sampled after a pause, which doubles."""
FETCHED_TWICE_SHARE_MAX: Final = 0.15
"""A leader that is further ahead keeps its lease, because the registry would send those bytes again."""

log = logging.getLogger("mirror.herd")


@dataclass(frozen=True, slots=True)
class Routes:
    """What a follower needs to overtake. See `mirror.p2p.coordination.source.Herd`, whose `open` is `open_planned`."""

    open_from: Callable[[Sequence[Holder], Request, Search], Awaitable[Content]]
    open_planned: Open
    upstream: Source
    index: Index
    claims: Claims
    waited_at: Callable[[Request], float]
    rate_limit_s: Callable[[Request], float]
    get_token: GetToken | None


class Overtaking:
    """Watches the download of one request. Samples run within `ask_uploader`, so they end with the download."""

    def __init__(self, request: Request, routes: Routes) -> None:
        self._request = request
        self._routes = routes
        self._name = object_name(request.repository.registry, request.digest)
        self._content: Content | None = None
        self._size = 0
        self._last_rate = self._sampled_rate = float("inf")
        self._samples = 0
        self._again_at = float("inf")
        self._faster: Open | None = None

    def watch(self, content: Content) -> Content:
        """Watch a response if it is a large blob that a peer is still downloading. Pieces have their own rules."""
        self._size = content.descriptor.size or 0
        self._content, self._last_rate, self._sampled_rate = None, float("inf"), float("inf")
        if content.source == "peer_in_flight" and self._size >= WINDOW_FROM_BYTES and self._request.gaps is None:
            self._content, content.successor = replace(content), self._successor
        return content

    async def ask_uploader(self, name: str, position: int, rate: float, pace: float) -> bool | None:
        """Whether the uploader says that it is too slow (`mirror.p2p.peers.download`). Overtakes it if that
        is faster.
        """
        says_slow = await self._routes.claims.look(name, Look(self._name, position, rate, pace))
        content, best, self._last_rate = self._content, max(rate, self._last_rate), rate  # bytes come in bursts
        if content and content.stream and says_slow is not None and self._is_due(position, best):
            with suppress(SourceError, OSError):  # a timeout is an OSError too
                self._faster = await self._find_faster(content, position, best)
            if self._faster is not None:
                log.info("%s sends %s at only %.1f MB/s; overtaking it", name, self._request.digest, best / 1e6)
                self._request.trace.note(What.STALLED, "peer", name)
                content.stream.leave()
                return False
        return says_slow

    def _is_due(self, position: int, rate: float) -> bool:
        now = asyncio.get_running_loop().time()
        keeps_up = now - self._routes.waited_at(self._request) >= KEPT_UP_S
        left_s_min = LEFT_S_MIN if self._size * SAMPLE_SHARE >= SAMPLE_BYTES_MIN else SMALL_LEFT_S_MIN
        is_long = 0 < rate * left_s_min < self._size - position
        return keeps_up and is_long and (rate < self._sampled_rate / 2 or now >= self._again_at)

    async def _find_faster(self, content: Content, position: int, rate: float) -> Open | None:
        index = self._routes.index
        self._sampled_rate, self._again_at = rate, float("inf")
        self._samples += 1
        behind = [*filter(None, map(index.member, content.lineage[1:2]))] or index.holders(self._request.digest)
        if behind:
            self._again_at = asyncio.get_running_loop().time() + PEER_PAUSE_S * 2 ** (self._samples - 1)
            return await self._try_peers(behind, content.holder, position, rate)
        may_ask = self._samples <= REGISTRY_SAMPLES_MAX and self._routes.rate_limit_s(self._request) <= 0
        return await self._try_registry(content.holder, position, rate) if may_ask else None

    async def _try_peers(self, peers: Sequence[Holder], slow: str, position: int, rate: float) -> Open | None:
        peers = [peer for peer in peers if peer.target.name != slow]

        async def open_there(request: Request) -> Content:
            search = Search(None, OVERTAKING_WAIT_S, ask_uploader=self.ask_uploader)
            return await self._routes.open_from(peers, request.without([slow]), search)

        async def continue_there(request: Request) -> Content:
            return self.watch(await open_there(request))

        await self._sample(open_there, position + int(rate * AHEAD_S), rate, PEER_S)
        return continue_there

    async def _try_registry(self, leader: str, position: int, rate: float) -> Open | None:
        await self._sample(self._open_registry, position, rate, REGISTRY_S)
        claims, limit = self._routes.claims, position + int(self._size * FETCHED_TWICE_SHARE_MAX)
        claim = Claim(Scope.CLUSTER, self._name, position, known=True, slow=leader, slow_below=limit)
        if await claims.claim(claim) != Lead():
            return None
        if claims.roster().zoned:
            await claims.claim(replace(claim, scope=Scope.ZONE, slow_below=self._size))
        return self._routes.open_planned

    async def _open_registry(self, request: Request) -> Content:
        """A runtime that got everything from peers has no token, and most registries want one for public images too."""
        routes = self._routes
        try:
            return await routes.upstream.open(request)
        except RefusedError as refusal:
            if routes.get_token is None or (challenge := Challenge.find(refusal.headers)) is None:
                raise
        authorization = f"Bearer {await routes.get_token(request.repository.registry, challenge)}"
        self._request = replace(self._request, authorization=authorization)
        return await routes.upstream.open(replace(request, authorization=authorization))

    async def _sample(self, open_part: Open, start: int, rate: float, first_bytes_s: float) -> None:
        """Raises `TimeoutError` unless the source sends `FACTOR` times the `rate`, and otherwise as it does."""
        length = max(SAMPLE_BYTES_MIN, min(self._size * SAMPLE_SHARE, SAMPLE_BYTES_MAX))
        length = min(length, FACTOR * rate * SAMPLE_S_MAX)
        part = ByteRange(start, start + int(length))
        async with asyncio.timeout(first_bytes_s):
            sample = await open_part(replace(self._request, range=part, missed=set(), trace=RequestTrace()))
        chunks = read_chunks(sample.body)
        async with aclosing(sample.body), aclosing(chunks), asyncio.timeout(length / (FACTOR * rate)):
            async for _ in chunks:
                pass

    async def _successor(self, position: int) -> Content | None:
        """See `Content.successor`. If the faster source fails now, the resume loop finds another one."""
        faster, self._faster = self._faster, None
        if faster is not None:
            with suppress(SourceError, OSError):
                return await faster(replace(self._request, range=ByteRange.starting_at(position), size=self._size))
        return None
