"""Content for which nodes come together: from holders, from whoever fetches it, or from upstream as their leader."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from mirror.cluster.keys import object_name
from mirror.cluster.members import Index
from mirror.content.gaps import open_rest
from mirror.content.source import Content, FirstOf, part_in_memory
from mirror.content.throughput import Rating, below_floor
from mirror.content.trace import What
from mirror.content.verification import VERIFY_FIRST_BYTES_MAX
from mirror.errors import (
    FullError,
    LeftBehindError,
    NotFoundError,
    NotYetError,
    OverQuotaError,
    RefusedError,
    UnavailableError,
)
from mirror.herd.attempt import OUT_OF_ORDER_S, Attempt
from mirror.herd.early_claims import Expected
from mirror.herd.leading import led
from mirror.herd.leases import PATIENCE_S, RENEW_S
from mirror.herd.messages import (
    NAMES_MAX,
    Claim,
    Closed,
    End,
    Follow,
    Given,
    Lead,
    Look,
    Noted,
    Probe,
    Scope,
    Small,
    Wait,
)
from mirror.herd.second_leader import give_way
from mirror.oci import SMALL_BYTES_MAX, ByteRange, Descriptor, Kind
from mirror.peers.ranking import Search
from mirror.peers.upload_slots import goes_in_chains

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from mirror.cluster.members import Holder
    from mirror.cluster.roster import Roster
    from mirror.content.source import Request, Source
    from mirror.herd.claims import Claims
    from mirror.herd.messages import Verdict
    from mirror.herd.pace import Pace
    from mirror.oci import Digest

ZONES_BARREN_S: Final = 11.0
"""With several zones nobody is told sooner that the cluster's leader has nothing: the leaders of zones wait for it, and
whoever went upstream in its place would wait as long once more for a registry that is only slow."""
PAUSE_S: Final = 0.1
"""How long, on average, before a node that got nothing tries again, at first."""
PAUSE_GROWTH: Final = 0.1
"""So much of the time that it has waited is added, up to `PAUSE_S_MAX`."""
PAUSE_S_MAX: Final = 0.5

log = logging.getLogger(__name__)


class Givers(Protocol):
    """The peers, as far as the herd goes."""

    async def resolve(self, request: Request) -> Descriptor:
        """See `mirror.content.source.Source`."""
        ...

    async def open(self, request: Request) -> Content:
        """See `mirror.content.source.Source`."""
        ...

    async def open_from(self, holders: Sequence[Holder], request: Request, search: Search) -> Content:
        """Open at one of these, or at one that they name; see `mirror.peers.source`. Raises `SourceError`."""
        ...


class Herd:
    """The source of every transfer: see the package's docstring. Only whole objects and their rest to the end."""

    def __init__(
        self,
        peers: Givers,
        upstream: Source,
        index: Index,
        claims: Claims,
        pace: Pace,
        *,
        hands_over: Callable[[str], bool] = lambda _: True,
        out_of_reach: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self._peers = peers
        self._upstream = upstream
        self._index = index
        self._claims = claims
        self._expected = Expected(claims)
        self._pace = pace
        self._hands_over = hands_over
        """Whether coordinators may give small objects of a registry to whoever asks."""
        self._out_of_reach = out_of_reach
        """Whether a member, however well it is, cannot give this node anything (`mirror.peers.paths`)."""
        self._closed: dict[str, float] = {}  # registries that are not to be asked before some time
        self._rng = random.Random()  # noqa: S311 - spreads load
        self._alone = FirstOf([peers, upstream])

    def crowded(self, request: Request) -> bool:
        """Whether so few of this zone have the object that those who fetch it should give it to others meanwhile.

        A manifest is there before others could follow, so it is enough that anybody has it.
        """
        holders = self._index.holders(request.digest)
        if request.kind is Kind.MANIFEST:
            return not holders
        roster = self._claims.roster()
        return 2 * sum(holder.zone == roster.me.zone for holder in holders) <= roster.size

    def expect(self, request: Request, digests: Iterable[Digest]) -> None:
        """A client got a manifest by this request, and is about to ask for these, which it lists."""
        scope = Scope.ZONE if self._claims.roster().zoned else Scope.CLUSTER

        def has_holder(digest: Digest) -> bool:
            return any(not self._claims.closed_s(holder.target.name) for holder in self._index.holders(digest))

        names = (object_name(request.repository.registry, digest) for digest in digests if not has_holder(digest))
        self._expected.expect(Claim(scope, name, known=request.authorization is not None) for name in names)

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object; this costs upstream little."""
        return await self._alone.resolve(request)

    async def open(self, request: Request) -> Content:
        """Open the object or its rest. Where this node leads, the coordinators are told how far it comes."""
        if request.range is not None and (request.range.last is not None or request.range.suffix is not None):
            return await self._alone.open(request)
        attempt = Attempt(
            object_name(request.repository.registry, request.digest),
            request.range.first if request.range else 0,
            asyncio.get_running_loop().time(),
            request.authorization is not None,
            {},
            request.slow,
            request.gaps,
            request.kind is Kind.MANIFEST or (request.size is not None and request.size <= SMALL_BYTES_MAX),
        )
        attempt.lose(request.left_out | request.missed)
        try:
            content = await self._find(request, attempt)
        except RefusedError:
            attempt.end(End.REFUSED)
            raise
        except NotFoundError as error:
            attempt.end(End.REFUSED)
            raise attempt.failure or error from None
        except BaseException:
            attempt.end(End.LOST)
            raise
        if content.origin == "peer":
            content.judge = partial(self._judge, content.holder, attempt.object)
        elif (lease := attempt.leases.get(Scope.CLUSTER)) and (not attempt.offset or self._in_pieces(request)):
            give_way(content, lease, partial(self._from_rival, request))
        hands_over = self._hands_over(request.repository.registry)
        return led(content, list(attempt.leases.values()), attempt.offset, hands_over=hands_over)

    def _in_pieces(self, request: Request) -> bool:
        return request.gaps is not None and not goes_in_chains(self._claims.roster().size)

    async def _from_rival(self, request: Request, name: str, position: int) -> Content:
        if self._in_pieces(request):  # a stream would share the leader's link with all the pieces that it gives
            if self._claims.closed_s(name):
                raise UnavailableError(f"{name} cannot be reached")
            raise LeftBehindError(f"{name} fetches it as well")
        holder = self._index.member(name)
        rest = replace(request, range=ByteRange.starting_at(position), gaps=None, missed=set())
        content = await self._peers.open_from([holder] if holder else [], rest, Search())
        request.trace.note(What.FOLLOWED, "peer", content.holder)
        return content

    async def _judge(self, holder: str, name: str, rate: float, position: int) -> Rating:
        """What a peer says of itself; one that does not answer is judged by the floor rate."""
        pace = self._pace.bytes_s
        self._pace.note(rate)
        slow = await self._claims.look(holder, Look(name, position, rate, pace))
        if slow is None:
            return await below_floor(rate, position)
        return Rating.SLOW if slow else Rating.FAIR

    async def _find(self, request: Request, attempt: Attempt) -> Content:
        """From wherever it can be had.

        After `HOLD_S` it comes from upstream, and nobody rations that: who was refused here would be sent to the
        registry by its runtime, and cost the same.
        """
        is_large = request.size is not None and request.size > VERIFY_FIRST_BYTES_MAX
        while attempt.left_s():
            attempt.look_again(self._claims.closed_s)
            roster = self._claims.roster()
            await self._lead_on(attempt)
            beyond = not roster.zoned or Scope.ZONE in attempt.leases or attempt.alone or attempt.starved()
            if content := await self._from_holders(request, attempt, roster, beyond=beyond):
                return content
            if attempt.soon and attempt.waited_s() < PATIENCE_S:
                await asyncio.sleep(pause_s(attempt.waited_s(), self._rng))
                continue
            if (rest_s := self._closed_for(request.repository.registry)) > 0:
                await self._stay_away(rest_s, request, attempt, registry=True)
                continue
            scope = Scope.CLUSTER if beyond else Scope.ZONE
            try:
                async with asyncio.timeout(attempt.left_s()):
                    verdict = await self._expected.claim(self._claim(scope, attempt), patient=is_large)
            except TimeoutError:
                break
            attempt.absent.clear()
            if isinstance(verdict, Lead) and scope is Scope.ZONE:
                attempt.alone = verdict.escape
                if not attempt.alone:
                    attempt.lead_zone(self._claims.hold(scope, attempt.object, attempt.have()))
                    request.trace.note(What.LED, "peer")
                continue
            if content := await self._obey(verdict, request, attempt, zone=None if beyond else roster.me.zone):
                return content
        request.trace.note(What.ESCAPED, "upstream")
        return await open_rest(self._upstream, request)

    async def _lead_on(self, attempt: Attempt, *, got: bool = False) -> bool:
        """Whether this node still leads its zone, if it does: who gets nothing for `STARVED_S` is replaced.

        That is asked now and then, and by who has `got` first bytes, before it takes them: of several that were to lead
        the first one that has some does, and the others follow it.
        """
        if Scope.ZONE not in attempt.leases or (attempt.waited_s() - attempt.led_at < RENEW_S and not got):
            return True
        verdict: Verdict = Wait(0)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(attempt.left_s()):
                verdict = await self._claims.claim(replace(self._claim(Scope.ZONE, attempt), got=got))
        match verdict:
            case Lead(escape=True):
                attempt.alone = True
                attempt.leases.pop(Scope.ZONE).end(End.LOST)
            case Lead():
                attempt.led_at = attempt.waited_s()
            case Wait():  # another is about to lead, if one is left
                pass
            case _:
                attempt.leave_zone()
                return False
        return True

    def _closed_for(self, registry: str) -> float:
        return self._closed.get(registry, 0.0) - asyncio.get_running_loop().time()

    async def _from_holders(
        self, request: Request, attempt: Attempt, roster: Roster, *, beyond: bool
    ) -> Content | None:
        zone = None if beyond else roster.me.zone
        known = [holder for holder in self._index.holders(request.digest) if zone in (None, holder.zone)]
        holders = [holder for holder in known if holder.target.name not in attempt.lost]
        content = await self._from(holders, request, attempt, Search(zone, attempt.starving_s()))
        # A slow one is better than the registry, if there is no other.
        attempt.soon |= any(holder.target.name in attempt.slow for holder in known)
        return content

    async def _from(
        self, holders: Sequence[Holder], request: Request, attempt: Attempt, search: Search
    ) -> Content | None:
        attempt.soon = attempt.promised = False
        if not holders:
            return None
        began = attempt.waited_s()
        try:
            async with asyncio.timeout(attempt.left_s()):
                content = await self._peers.open_from(holders, request, search)
                async with AsyncExitStack() as stack:
                    stack.push_async_callback(content.body.aclose)
                    attempt.soon = not await self._lead_on(attempt, got=True)
                    if attempt.soon:
                        return None
                    stack.pop_all()
                    return content
        except (NotFoundError, TimeoutError):
            return None
        except UnavailableError as error:
            attempt.failure = UnavailableError(str(error))  # whoever waits here is not told to come back in a moment
            attempt.soon = attempt.promised = isinstance(error, FullError | NotYetError)
            return None
        finally:
            attempt.lose(search.lost)
            attempt.slow -= search.lost
            attempt.absent |= search.absent
            if search.barren:
                attempt.idle_s += attempt.waited_s() - began

    def _claim(self, scope: Scope, attempt: Attempt) -> Claim:
        waits_for_zones = scope is Scope.CLUSTER and self._claims.roster().zoned
        lost = [name for name in attempt.lost if name not in attempt.slow]
        if attempt.in_one_piece:
            # Else the coordinator would look for the one that has most of it.
            lost = [name for name in lost if name in attempt.followed]
        barren = attempt.barren and (not waits_for_zones or attempt.waited_s() > ZONES_BARREN_S)
        return Claim(
            scope,
            attempt.object,
            offset=attempt.have(),
            lost=tuple(lost[-NAMES_MAX:]),
            absent=tuple(attempt.absent)[-NAMES_MAX:],
            known=attempt.known,
            waited_s=attempt.waited_s(),
            barren=(attempt.barren,) if barren else (),
        )

    async def _obey(self, verdict: Verdict, request: Request, attempt: Attempt, *, zone: str | None) -> Content | None:
        """Do what the coordinator says; None when that gave nothing, and it is to be asked again."""
        match verdict:
            case Lead(escape):
                return await self._lead(request, attempt, escape=escape)
            case Follow(leader) if self._out_of_reach(leader):
                return await self._lead(request, attempt, escape=True)
            case Follow(leader):
                if content := await self._follow(leader, request, attempt, zone=zone):
                    request.trace.note(What.FOLLOWED, "peer", content.holder)
                    return content
                await asyncio.sleep(pause_s(attempt.waited_s(), self._rng))
            case Wait(seconds):
                attempt.promised = True
                await asyncio.sleep(min(seconds * self._rng.uniform(0.9, 1.1), attempt.left_s()))
            case Probe():
                await self._upstream.resolve(request)
                attempt.known = True
            case Given(small):
                if self._hands_over(request.repository.registry):
                    return _given(small, request)
                request.trace.note(What.ESCAPED, "upstream")
                return await self._upstream.open(request)
            case Closed(seconds, registry):
                await self._stay_away(seconds, request, attempt, registry=registry)
            case Noted():
                raise UnavailableError("a coordinator answered with nonsense")
        return None

    async def _follow(self, leader: str, request: Request, attempt: Attempt, *, zone: str | None) -> Content | None:
        """From the leader, or from one below it. Never from others that only wait as well: they might wait for this."""
        attempt.followed.add(leader)
        holder = self._index.member(leader) if leader not in attempt.lost else None
        search = Search(zone, attempt.starving_s())
        content = await self._from([holder], request, attempt, search) if holder else None
        attempt.barren = leader if leader in search.barren | search.absent else ""
        attempt.promised |= leader in search.absent  # the coordinator has another lead, if need be
        return content

    async def _lead(self, request: Request, attempt: Attempt, *, escape: bool) -> Content | None:
        if escape:
            request.trace.note(What.ESCAPED, "upstream")
        else:
            attempt.leases[Scope.CLUSTER] = self._claims.hold(Scope.CLUSTER, attempt.object, attempt.have())
            request.trace.note(What.LED, "upstream")
        try:
            return await open_rest(self._upstream, request)
        except UnavailableError as error:
            attempt.failure = error
            if not error.retry_s:
                attempt.end(End.CLOSED)
                raise
            await self._stay_away(error.retry_s, request, attempt, registry=isinstance(error, OverQuotaError))
        return None

    async def _stay_away(self, seconds: float, request: Request, attempt: Attempt, *, registry: bool) -> None:
        """Wait until the registry may be asked again. Raises `UnavailableError` when that is too long for a client.

        Whoever follows this node is told by the coordinators.
        """
        attempt.end(End.CLOSED, retry_s=seconds, registry=registry)
        name, now = request.repository.registry, asyncio.get_running_loop().time()
        if registry:
            self._closed = {other: until for other, until in self._closed.items() if until > now}
            self._closed[name] = now + seconds
        if attempt.waited_s() + seconds >= (PATIENCE_S if registry else OUT_OF_ORDER_S):
            raise attempt.failure or UnavailableError(f"{name} is to be left alone for {seconds:.0f} s")
        attempt.idle_s += seconds
        await asyncio.sleep(seconds)


class Unshared:
    """The herd as the source of one answer, which nobody can follow: it leads nobody meanwhile."""

    def __init__(self, herd: Herd) -> None:
        self._herd = herd

    async def resolve(self, request: Request) -> Descriptor:
        """As the herd does."""
        return await self._herd.resolve(request)

    async def open(self, request: Request) -> Content:
        """As the herd does; another node may lead at once."""
        content = await self._herd.open(request)
        content.unshared()
        return content


def pause_s(waited_s: float, rng: random.Random) -> float:
    """How long a node that has waited so long, and got nothing, waits before it tries again."""
    return min(PAUSE_S + PAUSE_GROWTH * waited_s, PAUSE_S_MAX) * rng.uniform(0.5, 1.5)


def _given(small: Small, request: Request) -> Content | None:
    if not request.digest.matches(small.data):
        log.error("a coordinator gave %d bytes that are not %s", len(small.data), request.digest)
        return None
    descriptor = Descriptor(small.media_type, request.digest, len(small.data))
    return Content(descriptor, *part_in_memory(small.data, request), "peer")
