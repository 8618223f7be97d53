"""Downloads blobs in pieces from all members that take part, by the rules of `mirror.swarm`.

The herd sees this as the peers, and `PieceTaker.open_from` chooses between a stream and pieces. A blob that few nodes
want comes as a stream from one peer, which costs less. The rest comes in pieces once all peers that could stream it are
full, or other nodes ask this one for pieces. Pieces go straight into the transfer's file (`Request.gaps`). They keep
coming after the body has ended early, while the resume loop looks for another source.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from mirror.content.pieces import GapsPiece, SocketPiece, read_piece
from mirror.content.socket_to_file import BATCH_BYTES, NoRoomError, finished, readable
from mirror.content.source import Content
from mirror.content.threads import NoThreadError
from mirror.errors import FullError, LeftBehindError, NotFoundError, NotYetError, UnavailableError
from mirror.oci import OCTET_STREAM, Descriptor
from mirror.peers.connection import BODY_SILENCE_S
from mirror.peers.headers import ALTERNATIVES_HEADER, ALTERNATIVES_MAX, GIVERS_HEADER, LINEAGE_MAX, read_names
from mirror.peers.piece_question import OBJECTS_MAX, PIECE_HEADER, WantedObject, write_question
from mirror.peers.source import PeerBody
from mirror.swarm.pieces import Arrival
from mirror.swarm.taking import TAKES, Contacts, Taker

if TYPE_CHECKING:
    import random
    from collections.abc import AsyncGenerator, Iterable, Sequence

    from mirror.cluster.members import Holder
    from mirror.content.gaps import Gaps
    from mirror.content.pieces import Piece
    from mirror.content.source import Body, Request
    from mirror.peers.client import PeerResponse
    from mirror.peers.quarantine import TrustedIndex
    from mirror.peers.ranking import Search
    from mirror.peers.source import Peers
    from mirror.swarm.pieces import Wanted
    from mirror.swarm.taking import Pace

FIRST_S: Final = 2.0
"""How long the first piece may take to begin; then the one who asked hears that nobody has anything yet."""
CROWDED_OUT_S: Final = 4.0
"""An object that has waited so long while other pieces are on their way only waits for its turn, and counts as found.
Until then the coordinator is asked again: the registry may have refused its leader."""
SILENCE_S: Final = BODY_SILENCE_S
"""How long nothing may come of an object before its reader looks for another source."""
DOUBTED_SILENCE_S: Final = 3.0
"""The same when the path to its leader stays closed."""
OVERDUE_S_MIN: Final = 0.5
"""No piece is given up sooner: a lost packet or a busy process can hold it up that long."""
GATHER_BYTES: Final = 2 * 1024 * 1024
GATHER_S: Final = 0.5
"""A thread puts bytes into the file when many have come, or when anything has after this time. Several pieces come at a
time, so each is slower than a stream would be, and who passes it on has others to give meanwhile."""

log = logging.getLogger("mirror.peers")


@dataclass(eq=False, slots=True)
class _Object:
    """An object that comes in pieces. `entry` is the member through whom this node came to the others."""

    request: Request
    gaps: Gaps
    zone: str
    entry: str
    came_at: float
    body: _Body | None = None
    doubted: str = ""
    """A leader that did not answer in time."""
    queued: bool = False
    """Whether the entry was full: then pieces are on their way to others."""


class PieceTaker:
    """Peers as the herd sees them; `own` has the members of this zone that take part."""

    def __init__(
        self, peers: Peers, index: TrustedIndex, own: Contacts, pace: Pace, *, zone: str, rng: random.Random
    ) -> None:
        self.resolve = peers.resolve
        self.open = peers.open
        self._peers = peers
        self._index = index
        self._pace = pace
        self._rng = rng
        self._own = own
        self._takers = {zone: Taker(own)}
        self._objects: dict[Gaps, _Object] = {}
        self._seeking: dict[str, asyncio.Task[None]] = {}
        self._taking = 0
        self._tasks: set[asyncio.Task[None]] = set()
        self._stirred = asyncio.Event()

    async def aclose(self) -> None:
        """Ask nobody any more."""
        tasks = [*self._seeking.values(), *self._tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def open_from(self, holders: Sequence[Holder], request: Request, search: Search) -> Content:
        """As `Peers.open_from`; in pieces when whoever asks takes them, and one of the holders gives some."""
        gaps = request.gaps
        able = [holder for holder in holders if holder.pieces and self._peers.paths.is_open(holder.target.name)]
        if gaps is None:
            return await self._peers.open_from(holders, request, search)
        if gaps.wanted and able:
            entry = self._rng.choice(able)
        else:
            try:
                return self._until_wanted(await self._peers.open_from(holders, request, search), request, gaps)
            except FullError as error:
                if search.in_pieces is None:
                    raise
                entry, gaps.wanted = search.in_pieces, True
                self._taker(entry.zone).ask_first(self._taking_part(error.alternatives, entry.zone))
        self._contacts(entry.zone).hear(other.target.name for other in able if other.zone == entry.zone)
        start = request.range.first if request.range else 0
        body = self._take_part(request, gaps, entry.target.name, entry.zone, start)
        each = self._objects[gaps]
        try:
            async with asyncio.timeout(FIRST_S):
                while not (gaps.pieces.coming or gaps.reached > start or body.failure):
                    await gaps.changed()
        except TimeoutError:
            crowded_out = each.queued or any(other.pieces.coming for other in self._objects)
            if not crowded_out:
                search.barren.add(each.entry)
            if not crowded_out or search.waited_s < CROWDED_OUT_S:
                raise NotYetError("no node has a piece of it yet") from None
        if body.failure:
            self._objects.pop(gaps, None)
            return await self._peers.open_from(holders, replace(request, gaps=None), search)
        size = gaps.pieces.size
        return Content(
            Descriptor(OCTET_STREAM, request.digest, size),
            range(start, size),
            body,
            "peer",
            each.entry,
            sorted({name for names in gaps.givers.values() for name in names}),
            zone=entry.zone,
            source="peer_in_flight",
            lineage=(each.entry,),
        )

    def _until_wanted(self, content: Content, request: Request, gaps: Gaps) -> Content:
        """End a stream when other nodes want the blob too. The resume loop then continues with pieces."""
        stream = content.body
        if not (content.positions and isinstance(stream, PeerBody) and self._taking_part([content.holder])):
            return content
        like_it = replace(content, stream=None, only_reader=False)

        async def in_pieces(position: int) -> Content | None:
            if not (stream.left and gaps.wanted):
                return None
            await stream.aclose()
            body = self._take_part(request, gaps, like_it.holder, like_it.zone, position)
            return replace(like_it, positions=range(position, gaps.pieces.size), body=body)

        content.successor, gaps.on_wanted = in_pieces, stream.leave
        if gaps.wanted:
            stream.leave()
        return content

    def _take_part(self, request: Request, gaps: Gaps, entry: str, zone: str, start: int) -> _Body:
        """Ask for pieces, beginning with a member, for the rest of an object from `start` on."""
        body, now = _Body(gaps, start), asyncio.get_running_loop().time()
        if not self._objects:
            self._pace.forget()
        each = self._objects.setdefault(gaps, _Object(request, gaps, zone, entry, now))
        each.entry, each.zone, each.came_at, each.body, each.queued = entry, zone, now, body, False
        log.info("%s comes in pieces from byte %d on, since many want it", request.digest, start)
        each.doubted = ""
        gaps.resume()
        self._contacts(zone).hear([entry])
        wanted = self._pace.wanted(gaps.pieces, now)
        if wanted.bits:
            self._start(entry, self._takers[zone], [(each, wanted)])
        self._seek(zone)
        return body

    def _taker(self, zone: str) -> Taker:
        if zone not in self._takers:
            self._takers[zone] = Taker(Contacts(self._index.me().name, self._rng))
        return self._takers[zone]

    def _contacts(self, zone: str) -> Contacts:
        return self._taker(zone).contacts

    def _seek(self, zone: str) -> None:
        self._stir()
        seeking = self._seeking.get(zone)
        if seeking is None or seeking.done():
            self._seeking[zone] = asyncio.create_task(self._run(zone, self._takers[zone]))

    def _stir(self) -> None:
        event, self._stirred = self._stirred, asyncio.Event()
        event.set()

    async def _run(self, zone: str, taker: Taker) -> None:
        """Ask one member after the other, as long as something is wanted in a zone."""
        clock = asyncio.get_running_loop().time
        while wanting := self._wanting(zone):
            stirred = self._stirred
            objects = [(each, self._pace.wanted(each.gaps.pieces, clock())) for each in wanting]
            objects = [(each, wanted) for each, wanted in objects if wanted.bits][:OBJECTS_MAX]
            whom: str | float = clock() + 1.0
            if objects and self._taking < TAKES:
                whom = taker.whom(clock(), [(each.request.digest, wanted) for each, wanted in objects])
            if isinstance(whom, float):
                await _at_most(whom - clock(), stirred)
                continue
            await _at_most(taker.late_s, self._start(whom, taker, objects))

    def _start(self, name: str, taker: Taker, objects: Sequence[tuple[_Object, Wanted]]) -> asyncio.Event:
        """Ask a member for a piece and take it; what is returned is set when it has answered."""
        answered = asyncio.Event()
        self._taking += 1
        task = asyncio.create_task(self._take(name, taker, objects, answered))
        self._tasks.add(task)
        task.add_done_callback(self._took)
        return answered

    def _wanting(self, zone: str) -> list[_Object]:
        """The objects that are sought in a zone; those that nobody wants any more are forgotten.

        Givers prefer the first, so that is the one of which least comes: one that starves would go to the registry.
        """
        now = asyncio.get_running_loop().time()
        for gaps, each in list(self._objects.items()):
            silence_s = DOUBTED_SILENCE_S if self._peers.paths.is_dead(each.doubted) else SILENCE_S
            silence_s += self._peers.paths.health.allowance_s(now)
            if gaps.closed or gaps.in_order or gaps.pieces.whole:
                del self._objects[gaps]
            elif now - each.came_at > silence_s and each.body is not None and not each.body.failure:
                each.body.fail(f"nothing came for {silence_s:g} s")
        sought = [each for each in self._objects.values() if each.zone == zone]
        return sorted(sought, key=lambda each: (len(each.gaps.pieces.coming), each.came_at))

    def _took(self, task: asyncio.Task[None]) -> None:
        self._taking -= 1
        self._tasks.discard(task)
        self._stir()
        if not task.cancelled() and (error := task.exception()):
            log.error("a piece could not be downloaded", exc_info=error)

    async def _take(
        self, name: str, taker: Taker, objects: Sequence[tuple[_Object, Wanted]], answered: asyncio.Event
    ) -> None:
        """Ask one member for a piece, and take it."""
        clock = asyncio.get_running_loop().time
        answer: PeerResponse | None = None
        asked_at = clock()
        objects = [each for each in objects if self._index.may_give(name, each[0].request.digest)]
        try:
            if not objects:
                raise NotFoundError(f"{name} is gone, or sent wrong bytes")
            answer = await self._ask(name, objects)
            taker.answered(clock() - asked_at)
            named = read_names(answer.headers.get(ALTERNATIVES_HEADER), ALTERNATIVES_MAX)
            taker.contacts.hear(self._taking_part(named))
            if answer.status != 206:
                coming = sum(len(each.gaps.pieces.coming) for each in self._objects.values())
                taker.refused(clock(), coming, self._pace.seconds(objects[0][0].gaps.pieces.piece_bytes))
                self._note_refusal(name, objects, answer.status)
                return
            each, positions = _read_gift(answer, objects)
            if each.gaps.in_order or not each.gaps.pieces.lacks(positions.start // each.gaps.pieces.piece_bytes):
                return  # it was faster from elsewhere
            taker.began()
            arrival = self._begin(name, each, positions, answer)
            answered.set()
            await self._fill(name, each, arrival, positions, answer)
            if arrival.have == arrival.size:
                taker.got(name)
        except NotFoundError:
            taker.lost(name)
        except _BrokenOffError as error:
            log.debug("a piece from %s broke off: %s", name, error)
            taker.ask_first([name])  # it is gone, which that tells, or only passed on what came no further there
        except UnavailableError as error:
            may_be_busy = isinstance(error.__cause__, TimeoutError) or not self._peers.paths.is_open(name)
            self._lose(name, taker, str(error), may_be_busy=may_be_busy)
        finally:
            answered.set()
            if answer is not None:
                await answer.aclose()

    @staticmethod
    def _note_refusal(name: str, objects: Sequence[tuple[_Object, Wanted]], status: int) -> None:
        """The member through whom this node came to an object may be full, or turn out to take no part in it."""
        for each, _ in objects:
            if each.entry == name:
                each.queued |= status == 503
                if status == 410 and each.body is not None and not each.gaps.pieces.coming:
                    each.body.fail(f"{name} has no pieces of it", LeftBehindError)

    async def _ask(self, name: str, objects: Sequence[tuple[_Object, Wanted]]) -> PeerResponse:
        holder = self._index.member(name)
        if holder is None or not holder.pieces:
            raise UnavailableError(f"{name} is gone")
        wanted = [
            WantedObject(each.request.repository, each.request.digest, each.gaps.pieces.size, wanted)
            for each, wanted in objects
        ]
        question = write_question(wanted, offers=self._own.gives_more)
        return await self._peers.ask_for_piece(holder, question, [each.repository for each in wanted])

    @staticmethod
    def _begin(name: str, each: _Object, positions: range, answer: PeerResponse) -> Arrival:
        """Note that a piece comes, and from whom."""
        gaps = each.gaps
        piece, had = divmod(positions.start, gaps.pieces.piece_bytes)
        arrival = Arrival(gaps.pieces.size_of(piece), asyncio.get_running_loop().time(), had, had)
        gaps.pieces.begin(piece, arrival)
        gaps.sources[piece] = name
        givers = read_names(answer.headers.get(GIVERS_HEADER), LINEAGE_MAX) or (name,)
        gaps.givers[piece] = tuple(dict.fromkeys((*gaps.givers.get(piece, ()), *givers)))
        if name not in givers:
            gaps.relays.add(name)
        gaps.ring()
        return arrival

    async def _fill(self, name: str, each: _Object, arrival: Arrival, positions: range, answer: PeerResponse) -> None:
        """Put a piece into the file as it comes, for as long as it may take; then it goes on elsewhere.

        Raises `_BrokenOffError`.
        """
        gaps, clock, task = each.gaps, asyncio.get_running_loop().time, asyncio.current_task()
        assert task is not None
        gaps.tasks.add(task)
        try:
            with suppress(TimeoutError):
                async with self._until_overdue(arrival):
                    async for length in put_into(gaps, positions.start, answer):
                        arrival.have += length
                        each.came_at = clock()
                        gaps.ring()
            # What is overdue takes at least so long. What breaks off does not tell: all would seem late after it.
            self._pace.note(arrival.size - arrival.had, clock() - arrival.began_at)
        except (NoRoomError, NoThreadError) as error:
            if each.body is not None:
                each.body.fail(f"nothing more can be written: {error}")
        except (OSError, UnavailableError) as error:
            raise _BrokenOffError(str(error)) from error
        finally:
            gaps.tasks.discard(task)
            piece = positions.start // gaps.pieces.piece_bytes
            del gaps.sources[piece]
            gaps.pieces.end(piece)
            gaps.ring()
            self._peers.took(name, int(arrival.have) - arrival.had)

    @asynccontextmanager
    async def _until_overdue(self, arrival: Arrival) -> AsyncGenerator[None, None]:
        """Raises `TimeoutError` when a piece is overdue, by what is usual at that time."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def look() -> None:
            nonlocal timer
            now = loop.time()
            if (due_at := self._pace.overdue_at(arrival, now) + self._peers.paths.health.allowance_s(now)) > now:
                timer = loop.call_at(due_at, look)
            else:
                deadline.reschedule(now)

        async with asyncio.timeout(None) as deadline:
            timer = loop.call_later(OVERDUE_S_MIN, look)
            try:
                yield
            finally:
                timer.cancel()

    def _lose(self, name: str, taker: Taker, why: str, *, may_be_busy: bool) -> None:
        """A member does not answer. If it led an object, as far as is known here, look who does now.

        This node came to the others through it, or pieces come from it of what nobody has whole. A leader that
        `may_be_busy` is given up only when pieces stop coming: its link is the fullest of all.
        """
        log.info("no pieces from %s: %s", name, why)
        taker.lost(name)
        for each in self._objects.values():
            led = each.entry == name or (
                name not in each.request.missed
                and any(name in names for names in each.gaps.givers.values())
                and not self._index.holders(each.request.digest)
            )
            each.request.missed.add(name)
            if led and may_be_busy:
                each.doubted = name
            elif each.body is not None and led:
                each.body.fail(f"{name} is gone: {why}")

    def _taking_part(self, names: Iterable[str], zone: str | None = None) -> list[str]:
        """Those of these members that know pieces, of a zone or wherever they are."""
        members = [(name, self._index.member(name)) for name in names]
        return [name for name, member in members if member and member.pieces and zone in (None, member.zone)]


class _BrokenOffError(UnavailableError):
    """A member broke off in the middle of a piece."""


class _Body:
    """The rest of an object, from `start` on, which comes in pieces."""

    def __init__(self, gaps: Gaps, start: int) -> None:
        self.failure = ""
        self._error = UnavailableError
        self._gaps = gaps
        self._piece = GapsPiece(gaps, gaps.pieces.size - start)

    def fail(self, why: str, error: type[UnavailableError] = UnavailableError) -> None:
        """Look for another way."""
        self._error = error
        self.failure = self._piece.failure = why
        self._gaps.ring()

    async def pieces(self) -> AsyncGenerator[Piece, None]:
        """All of it as one piece."""
        yield self._piece
        if self._piece.sent < self._piece.length:
            raise self._error(self._piece.failure or "it was given up")

    async def aclose(self) -> None:
        """Pieces may go on coming; see `Gaps.stop`."""


def _read_gift(answer: PeerResponse, objects: Sequence[tuple[_Object, Wanted]]) -> tuple[_Object, range]:
    """Which object a piece is of, and what part of it comes. Raises `UnavailableError`."""
    number, given = answer.headers.get(PIECE_HEADER, ""), answer.headers.get("Content-Range", "")
    try:
        each, wanted = objects[int(number)]
        first, _, rest = given.removeprefix("bytes ").partition("-")
        last, _, size = rest.partition("/")
        positions = range(int(first), int(last) + 1)
    except (ValueError, IndexError):
        raise UnavailableError("the peer sent a piece that was not requested") from None
    pieces = each.gaps.pieces
    piece = positions.start // pieces.piece_bytes
    end = min((piece + 1) * pieces.piece_bytes, pieces.size)
    if size != str(pieces.size) or positions.stop != end or len(positions) != answer.length or not positions:
        raise UnavailableError("the peer's response is not a piece")
    if positions.start % pieces.piece_bytes != wanted.begun.get(piece, 0):
        raise UnavailableError("the peer sent the wrong part of a piece")
    return each, positions


async def put_into(gaps: Gaps, position: int, answer: Body) -> AsyncGenerator[int, None]:
    """Put what comes into a file, from a position on; yields how much each time. Raises `OSError`."""
    async with aclosing(answer.pieces()) as parts:
        async for part in parts:
            if not isinstance(part, SocketPiece):
                async with aclosing(read_piece(part)) as chunks:
                    async for chunk in chunks:
                        async with gaps.writing:
                            await gaps.file.put(chunk, position)
                        position += len(chunk)
                        yield len(chunk)
                continue
            while part.sent < part.length:
                wanted = min(BATCH_BYTES, part.length - part.sent)
                await readable(part.socket, min(wanted, GATHER_BYTES), part.silence_s, GATHER_S)
                try:
                    async with gaps.writing:
                        length = await finished(gaps.file.put_from(part.socket, wanted, position))
                except BlockingIOError:
                    continue
                if not length:
                    raise ConnectionResetError("it ended early")
                part.sent, position = part.sent + length, position + length
                yield length


async def _at_most(seconds: float, event: asyncio.Event) -> None:
    """Wait for something, but not longer."""
    if seconds > 0:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await event.wait()
