"""The peers: nodes of the cluster that hold an object, found in the gossiped index and asked over HTTP.

The index names the holders; nobody is asked who has what. `mirror.peers.ranking` says in which order they are tried.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing, suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final, TypeVar
from urllib.parse import quote

from mirror.cluster.protection import Protection
from mirror.content.http_response import OPENED, read_head, read_length, read_media_type
from mirror.content.source import Content, MemoryBody, ObservedBody, read_all, read_chunks
from mirror.content.trace import What
from mirror.content.verification import VERIFY_FIRST_BYTES_MAX, open_verified
from mirror.errors import (
    CorruptError,
    FullError,
    NotFoundError,
    NotYetError,
    RefusedError,
    SourceError,
    TooSlowError,
    UnavailableError,
)
from mirror.oci import Descriptor, Digest, Kind
from mirror.peers.client import PeerClient, PeerResponse
from mirror.peers.connection import CONNECT_S, UnreachableError
from mirror.peers.headers import (
    ALTERNATIVES_HEADER,
    ALTERNATIVES_MAX,
    GIVERS_HEADER,
    ID_HEADER,
    LINEAGE_HEADER,
    LINEAGE_MAX,
    LOAD_HEADER,
    MAC_HEADER,
    ONLY_READER_HEADER,
    PROTECTION_HEADER,
    READER_HEADER,
    SOURCE_HEADER,
    TAKES_PIECES_HEADER,
    WAITED_HEADER,
    Load,
    read_names,
)
from mirror.peers.hedging import Patience, Race
from mirror.peers.paths import Paths
from mirror.peers.ranking import Search
from mirror.peers.sample import PATH as SAMPLE_PATH

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

    from mirror.cluster.members import Holder, Index
    from mirror.content.source import Body, Request, Source
    from mirror.oci import Repository
    from mirror.peers.download import AskUploader, DownloadWatch
    from mirror.peers.mac import PeerMac
    from mirror.peers.ranking import PeerRanking
    from mirror.peers.tls import PeerTls

log = logging.getLogger("mirror.peers")

TRIES_MAX: Final = 4
"""How many holders are asked for one object."""
CANDIDATES_MAX: Final = 16
"""From how many holders those are taken; a full one moves others that it names to the front."""

LOOK_AT: Final = 3
"""When a holder is late, the paths to so many others are checked as well: the reason may not be its own."""

HOPS_MAX: Final = 40
"""How many are asked on the way down a chain or tree of members that give an object to each other: a chain has
`mirror.peers.upload_slots.CHAIN_MAX`, a tree is as deep as their number has bits, and some answers take two."""
HOPS_S: Final = 1.5
"""When whoever was told to come again looks whom else to ask: another may lead by now."""
HOPS_S_MAX: Final = 10.0
"""The same for whoever was told nothing: the others may have it."""

LAGGING_WAIT_S: Final = 30.0
"""A lagging agent adds this to the wait that it reports for a small blob, which earns it an upload slot beyond the
usual ones. Each further hop would cost it seconds, and the upload costs the peer little more than a refusal."""

PART_BYTES_MAX: Final = 128 * 1024
"""The answer of a member that is asked for its part in a herd: some hundred names at most."""

T = TypeVar("T", bound="Content | Descriptor")


class Peers:
    """Content from other nodes (a `Source`), by digest only. They are told this node's `name`, to show it.

    `fetched` is told in which zone a peer is, and how many bytes came from it. `protection` is what this node keeps to,
    `members` names all others.
    """

    def __init__(
        self,
        index: Index,
        mac: PeerMac | None,
        ranking: PeerRanking,
        name: str = "",
        *,
        fetched: Callable[[str, int], None] = lambda _zone, _size: None,
        tls: PeerTls | None = None,
        protection: Callable[[], Protection] = Protection,
        members: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self._index = index
        self._fetched = fetched
        self._mac = mac
        self._ranking = ranking
        self._name = name
        self._protection = protection
        self._patience = Patience()
        self.paths = Paths(self._fetch_sample, members, ranking.health)
        self._client = PeerClient(tls, self.paths.deadlines.timeout)
        self.refused = 0
        """Requests that peers refused: they do not take this node for a member."""

    async def __aenter__(self) -> Peers:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.paths.aclose()
        await self._client.aclose()

    async def resolve(self, request: Request, holders: Sequence[Holder] = ()) -> Descriptor:
        """Ask these holders in turn what the digest is; by default those in the index."""

        async def describe(holder: Holder) -> Descriptor:
            answer = await self._ask("HEAD", holder, request)
            try:
                return Descriptor(read_media_type(request, answer), request.digest, read_length(answer))
            finally:
                await answer.aclose()

        return await self._in_turn(
            holders or self._holders(request), request, Search(), describe, TRIES_MAX, hedges=True
        )

    async def open(self, request: Request, holders: Sequence[Holder] = ()) -> Content:
        """Open the digest at one of these holders, by default those in the index. Small objects come back verified."""

        def ask(holder: Holder) -> Awaitable[Content]:
            return self.open_at(holder, request)

        return await self._in_turn(holders or self._holders(request), request, Search(), ask, TRIES_MAX, hedges=True)

    async def open_from(self, holders: Sequence[Holder], request: Request, search: Search) -> Content:
        """Open the digest at one of these, or at one of those to whom they give it; what was found is in `search`.

        Who is full names its children; who is about to have the first bytes is asked again after the others; all are
        told how long the client has waited. Raises `FullError` or `NotYetError` when one of them only had no slot or no
        bytes yet, else the last one's `SourceError`.
        """
        clock = asyncio.get_running_loop().time
        began = clock()

        def ask(holder: Holder) -> Awaitable[Content]:
            return self.open_at(holder, request, search.waited_s + clock() - began, search.ask_uploader)

        # What is verified first is here when it is answered, and would come twice, be it from another zone.
        hedges = request.hashes and request.kind is Kind.BLOB
        if request.slot_at:
            holders = [holder for holder in holders if holder.target.name == request.slot_at] or holders
        return await self._in_turn(holders, request, search, ask, HOPS_MAX, hedges=hedges)

    async def reopen(self, request: Request) -> bool:
        """Check holders that could not be reached, for a request that has no other source; whether one can now."""
        closed = [each.target.name for each in self._holders(request) if not self.paths.is_open(each.target.name)]
        return await self.paths.reopen(closed[:CANDIDATES_MAX])

    async def ask_part(self, holder: Holder, path: str, *, anyway: bool = False) -> bytes:
        """What a member answers to a question about its part in a herd (`mirror.herd.watch`).

        With `anyway` it is asked also if the path to it is closed. Its connection is not kept: those that are idle are
        for content. Raises `UnavailableError`.
        """
        ask = self._ask_directly if anyway else self._send
        answer = await ask("GET", holder, path, {"Connection": "close"})
        if answer.status != 200:
            await answer.aclose()
            raise UnavailableError(f"it answered {answer.status}")
        return await read_all(answer, PART_BYTES_MAX)

    async def ask_for_piece(self, holder: Holder, path: str, repositories: Iterable[Repository]) -> PeerResponse:
        """What a member answers that is asked for pieces of objects of these (`mirror.peers.piece_question`).

        Raises `UnavailableError`, and `NotFoundError` for one that does not enforce the rules for private images.
        """
        protection, headers = self._protection(), {READER_HEADER: quote(self._name)}
        if protection:
            if not (holder.protects or all(protection.covers(each.registry) for each in repositories)):
                raise NotFoundError(f"{holder.target.name} does not enforce the rules for private images")
            headers[PROTECTION_HEADER] = str(protection)
        return await self._send("GET", holder, path, headers)

    def took(self, name: str, size: int) -> None:
        """So many bytes came from a member in a piece."""
        holder = self._index.member(name)
        self._fetched(holder.zone if holder else "", size)

    def alternatives(self, digest: Digest) -> list[str]:
        """The names of the members that this node would ask for the digest, best first."""
        ranked = self._ranking.ranked(self._index.holders(digest))
        return [holder.target.name for holder in islice(ranked, ALTERNATIVES_MAX)]

    def _holders(self, request: Request) -> list[Holder]:
        holders = [each for each in self._index.holders(request.digest) if each.target.name not in request.left_out]
        if not holders:
            request.trace.note(What.ABSENT, "peer")
        return holders

    async def _in_turn(
        self,
        holders: Sequence[Holder],
        request: Request,
        search: Search,
        ask: Callable[[Holder], Awaitable[T]],
        tries: int,
        *,
        hedges: bool,
    ) -> T:
        """What the first gives that can, of these and of those whom full ones name; see `open_from`.

        When it `hedges`, and one is slow to answer, the next is asked as well, and the other one dropped when the first
        has answered; not once one was full or had nothing yet, for those whom it names may wait for bytes themselves.
        """
        failure: UnavailableError | None = None
        soon: FullError | NotYetError | None = None
        candidates = self._candidates(holders)
        heard_of = {holder.target.name for holder in candidates}
        clock = asyncio.get_running_loop().time
        began = clock()
        async with Race(ask, _let_go, self._patience) as race:
            while True:
                candidates = [holder for holder in candidates if self.paths.is_open(holder.target.name)]
                goes_on = bool(candidates and tries) and clock() - began <= (HOPS_S if soon else HOPS_S_MAX)
                if not (goes_on or race.running):
                    break
                may_hedge = hedges and goes_on and not soon and not self._is_lagging()
                answered = await race.next(may_hedge=may_hedge) if race.running else None
                if answered is None:
                    if race.running:
                        request.trace.note(What.HEDGED, "peer")
                    race.start(candidates.pop(0))
                    tries -= 1
                    continue
                holder, answer = answered
                try:
                    return answer.result()
                except NotFoundError:
                    request.trace.note(What.STALE, "peer", holder.target.name)
                    search.absent.add(holder.target.name)
                    request.missed.add(holder.target.name)
                except NotYetError as error:
                    soon = error
                    search.barren.add(holder.target.name)
                    candidates.append(holder)
                except FullError as error:
                    request.trace.note(What.FULL, "peer", holder.target.name)
                    soon = error
                    if error.in_pieces:
                        search.in_pieces = holder
                        raise
                    named = [other for other in candidates if other.target.name in error.alternatives]
                    new = [name for name in error.alternatives if name not in heard_of | request.left_out]
                    heard_of.update(new)
                    named += [
                        each for each in map(self._index.member, new) if each and search.zone in (None, each.zone)
                    ]
                    candidates = named + [other for other in candidates if other not in named]
                except UnavailableError as error:
                    failure = self._note(holder, request, error)
                    search.lost.add(holder.target.name)
                    request.missed.add(holder.target.name)
        raise soon or failure or self._nobody(request, holders)

    def _is_lagging(self) -> bool:
        return self.paths.health.is_lagging(asyncio.get_running_loop().time())

    def _candidates(self, holders: Sequence[Holder]) -> list[Holder]:
        """Whom to ask of these, in this order."""
        closed = self.paths.closed()
        ranked = (holder for holder in self._ranking.ranked(holders) if holder.target.name not in closed)
        return list(islice(ranked, CANDIDATES_MAX))

    def _nobody(self, request: Request, holders: Sequence[Holder]) -> SourceError:
        """Why there is nobody to ask."""
        if all(self.paths.is_open(holder.target.name) for holder in holders):
            return NotFoundError(f"no peer has {request.digest}")
        request.trace.note(What.UNAVAILABLE, "peer")
        return UnavailableError(f"no peer that has {request.digest} can be reached")

    async def fetch_sample(self, holder: Holder, size: int, connect_s: float = CONNECT_S) -> Mapping[str, str]:
        """Fetch so many bytes from a member, whatever is known of the path to it; returns the answer's headers.

        On a new connection: an idle one does not tell a peer that is busy from one that is gone. Raises
        `UnavailableError`.
        """
        answer = await self._ask_directly("GET", holder, f"{SAMPLE_PATH}?bytes={size:d}", {}, connect_s)
        arrived = 0
        try:
            async with aclosing(read_chunks(answer)) as chunks:
                async for chunk in chunks:
                    arrived += len(chunk)
                    if arrived >= size:
                        break
        finally:
            await answer.aclose()
        return answer.headers

    async def _fetch_sample(self, name: str, size: int, connect_s: float) -> None:
        """See `mirror.peers.paths`. Of a member that is gone nothing is expected."""
        if (holder := self._index.member(name)) is None:
            return
        if size:
            await self.fetch_sample(holder, size, connect_s)
        else:
            await self._client.knock(holder.url, connect_s)

    async def open_at(
        self, holder: Holder, request: Request, waited_s: float = 0.0, ask_uploader: AskUploader | None = None
    ) -> Content:
        """Open the digest at exactly this peer. Raises `SourceError`."""
        watch = None

        async def open_part(part: Request) -> Content:
            nonlocal watch
            answer = await self._ask("GET", holder, part, waited_s)
            try:
                content = self._content(holder, part, answer)
            except SourceError:
                await answer.aclose()
                raise
            watch = self.paths.carries(holder.target.name, answer, complete=content.source == "peer")
            watch.positions, watch.ask_uploader = content.positions or range(0), ask_uploader
            return content

        content = await open_verified(open_part, request)
        if isinstance(content.body, MemoryBody):
            self._fetched(holder.zone, len(content.body.data))
            return content
        note = partial(self._note, holder, request)
        content.body = content.stream = PeerBody(content.body, holder, self._ranking, self._fetched, note, watch=watch)
        return content

    def _content(self, holder: Holder, request: Request, answer: PeerResponse) -> Content:
        """Read a response's head. Raises `NotFoundError` if its bytes would come from this node itself."""
        descriptor, positions, _ = read_head(request, answer)
        if len(positions or ()) != answer.length and answer.status != 416:
            raise UnavailableError("the peer sent more than the requested range")
        lineage = (holder.target.name, *read_names(answer.headers.get(LINEAGE_HEADER), LINEAGE_MAX))
        if self._index.me().name in lineage or len(lineage) > LINEAGE_MAX:
            raise NotFoundError(f"{holder.target.name} has its bytes from this node, or from very far")
        givers = read_names(answer.headers.get(GIVERS_HEADER), LINEAGE_MAX) or lineage[:1]
        source = "peer" if answer.headers.get(SOURCE_HEADER, "store") == "store" else "peer_in_flight"
        return Content(
            descriptor,
            positions,
            answer,
            "peer",
            holder.target.name,
            list(givers),
            zone=holder.zone,
            source=source,
            lineage=lineage,
            relays=[name for name in lineage if name not in givers],
            only_reader=source == "peer" and answer.headers.get(ONLY_READER_HEADER) == "1",
        )

    async def _ask(self, method: str, holder: Holder, request: Request, waited_s: float = 0.0) -> PeerResponse:
        repository, protection = request.repository, self._protection()
        if protection and not (holder.protects or protection.covers(repository.registry)):
            raise NotFoundError(f"{holder.target.name} does not enforce the rules for private images")
        path = f"/v2/{repository.name}/{request.kind.value}/{request.digest}?ns={repository.registry}"
        byte_range = str(request.range) if request.range is not None and method == "GET" else ""
        headers = {ID_HEADER: request.trace.id, READER_HEADER: quote(self._name)}
        if protection:
            headers[PROTECTION_HEADER] = str(protection)
        if byte_range:
            headers["Range"] = byte_range
        if self._is_lagging() and request.size is not None and request.size <= VERIFY_FIRST_BYTES_MAX:
            waited_s += LAGGING_WAIT_S
        headers |= {WAITED_HEADER: str(int(waited_s))} if waited_s >= 1 else {}
        headers |= {TAKES_PIECES_HEADER: "1"} if request.gaps is not None else {}

        def others() -> list[str]:
            candidates = self._candidates(self._index.holders(request.digest))
            return [each.target.name for each in candidates[:LOOK_AT]]

        answer = await self._send(method, holder, path, headers, others)
        if load := Load.parse(answer.headers.get(LOAD_HEADER)):
            self._ranking.hear(holder, load)
        if answer.status in OPENED:
            return answer
        await answer.aclose()
        if answer.status == 503 and ALTERNATIVES_HEADER in answer.headers:
            names = read_names(answer.headers[ALTERNATIVES_HEADER], ALTERNATIVES_MAX)
            raise FullError(names, in_pieces=TAKES_PIECES_HEADER in answer.headers)
        if answer.status == 503 and "Retry-After" in answer.headers:
            raise NotYetError("its first bytes have not come yet")
        if answer.status == 403:
            self.refused += 1
        if answer.status == 404:
            raise NotFoundError(f"{holder.target.name} no longer has {request.digest}")
        raise UnavailableError(f"it answered {answer.status}")

    async def _send(
        self,
        method: str,
        holder: Holder,
        path: str,
        headers: dict[str, str],
        others: Callable[[], Sequence[str]] = tuple,
    ) -> PeerResponse:
        async with self.paths.waiting(holder.target.name, others):
            return await self._ask_directly(method, holder, path, headers)

    async def _ask_directly(
        self, method: str, holder: Holder, path: str, headers: dict[str, str], connect_s: float | None = None
    ) -> PeerResponse:
        if self._mac is not None:
            headers[MAC_HEADER] = self._mac.sign(holder.target, method, path, headers.get("Range", ""))
        connected = partial(self.paths.connected, holder.target.name)
        return await self._client.ask(holder.url, method, path, headers, connect_s, connected=connected)

    def _note(self, holder: Holder, request: Request, error: UnavailableError) -> UnavailableError:
        """Remember a failure; returns it with the holder's name."""
        name = holder.target.name
        self._ranking.fail(holder, error)
        if isinstance(error, UnreachableError):
            self.paths.look([name])
        request.trace.note(What.CORRUPT if isinstance(error, CorruptError) else What.UNAVAILABLE, "peer", name)
        log.warning("peer %s cannot serve %s: %s", name, request.digest, error)
        return UnavailableError(f"peer {name}: {error}")


class LastResort:
    """The registries, and when they fail, the peers that were passed over: those that are down, then the `suspects`.

    A blob that has suspects is in doubt, so the caller hashes it (`mirror.peers.quarantine`).
    """

    def __init__(
        self, upstream: Source, peers: Peers, suspects: Callable[[Digest], Sequence[Holder]] = lambda _digest: ()
    ) -> None:
        self._upstream = upstream
        self._peers = peers
        self._suspects = suspects

    async def resolve(self, request: Request) -> Descriptor:
        """As the registry does."""
        return await self._first(request, self._upstream.resolve, self._peers.resolve)

    async def open(self, request: Request) -> Content:
        """As the registry does."""
        return await self._first(request, self._upstream.open, self._peers.open)

    async def _first(
        self,
        request: Request,
        ask_upstream: Callable[[Request], Awaitable[T]],
        ask_peers: Callable[[Request, Sequence[Holder]], Awaitable[T]],
    ) -> T:
        try:
            return await ask_upstream(request)
        except SourceError as error:
            is_challenge = isinstance(error, RefusedError) and error.status == 401 and request.authorization is None
            if is_challenge or not isinstance(request.reference, Digest):
                raise
            if isinstance(error, UnavailableError) and await self._peers.reopen(request):
                with suppress(SourceError):
                    return await ask_peers(request, ())
            if suspects := [
                each for each in self._suspects(request.digest) if each.target.name not in request.left_out
            ]:
                with suppress(SourceError):
                    return await ask_peers(request, suspects)
            raise error


async def _let_go(answer: Content | Descriptor) -> None:
    if isinstance(answer, Content):
        await answer.body.aclose()


class PeerBody(ObservedBody):
    """A download from a peer (a `mirror.content.source.Stream`). It counts as that peer's load until it is closed.

    `note` records a failure. If the `watch` cut the download, the body raises `TooSlowError`.
    """

    def __init__(
        self,
        body: Body,
        holder: Holder,
        ranking: PeerRanking,
        fetched: Callable[[str, int], None],
        note: Callable[[UnavailableError], UnavailableError],
        *,
        watch: DownloadWatch | None = None,
    ) -> None:
        super().__init__(body)
        self._holder = holder
        self._ranking = ranking
        self._fetched = fetched
        self._note = note
        self._watch = watch
        self._open = True
        self.left = False
        ranking.begin(holder)

    def took(self, size: int) -> None:
        self._fetched(self._holder.zone, size)

    @property
    def came(self) -> int:
        """See `Stream`."""
        return self._body.came if isinstance(self._body, PeerResponse) else self.taken

    def leave(self) -> None:
        """See `Stream`."""
        if isinstance(self._body, PeerResponse) and not self._body.over:  # else its connection may be another's
            self.left = True
            self._body.cut()

    def leave_if_slow(self) -> None:
        """See `Stream`."""
        if self._watch is not None:
            self._watch.judge_rate(lambda: self._piece)

    def broke_off(self, error: UnavailableError) -> None:
        if self.left:
            return
        if self._watch is not None and (slow := self._watch.error):
            raise TooSlowError(str(self._note(slow)), hopeless=slow.hopeless) from error
        raise self._note(error) from error

    async def aclose(self) -> None:
        """Release the connection."""
        if self._open:
            self._open = False
            self._ranking.end(self._holder)
            if self._watch is not None:
                self._watch.close()
            await super().aclose()
