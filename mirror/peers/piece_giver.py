"""Gives pieces to members that ask for some (`mirror.peers.piece_question`). Pure-ASGI middleware of the peer face.

What to give the rules of `mirror.swarm` say. The bytes then go the way of any part of a blob that a member asks for, so
that all that holds for those holds for pieces: who may have them, how fast, and who is told of it.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl

from mirror.oci import Digest, InvalidDigestError
from mirror.peers.headers import ALTERNATIVES_HEADER, READER_HEADER, TAKES_PIECES_HEADER, read_member, write_names
from mirror.peers.piece_question import PATH, PIECE_HEADER, offers_pieces, read_question
from mirror.swarm.giving import NAMES, Full, Gift, Giver
from mirror.swarm.pieces import Pieces, piece_bytes

if TYPE_CHECKING:
    from collections.abc import Callable

    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from mirror.peers.piece_question import WantedObject
    from mirror.swarm.taking import Contacts, Pace

OBJECTS_MAX: Final = 256
"""Of so many objects it is known which of their pieces were given most."""

STREAMS_MAX: Final = 4
"""When more members than these want a blob, they take pieces of it. For fewer, streams cost less CPU."""
LATELY_S: Final = 15.0
"""How long a member counts that asked for it."""

Object = tuple[str, "Digest"]
_READER: Final = READER_HEADER.lower().encode()
_TAKES_PIECES: Final = TAKES_PIECES_HEADER.lower().encode()


class Supply:
    """What this node has of an object: in flight (`pieces`), about to be (`opens`), or whole, if it `holds` it."""

    def __init__(
        self,
        pieces: Callable[[str, Digest], Pieces | None],
        opens: Callable[[str, Digest], bool],
        holds: Callable[[Digest], bool],
    ) -> None:
        self._in_flight = pieces
        self._opens = opens
        self._holds = holds
        self._given: OrderedDict[tuple[Digest, int], Pieces] = OrderedDict()

    def takes_part(self, registry: str, digest: Digest) -> bool:
        """Whether there are pieces of it, now or in a moment."""
        return self._holds(digest) or self._opens(registry, digest) or self._in_flight(registry, digest) is not None

    def of(self, registry: str, digest: Digest, size: int) -> Pieces | None:
        """Its pieces, if there are any."""
        key = digest, size
        if self._holds(digest):
            pieces = Pieces.complete(size, self._given.get(key))
        elif (coming := self._in_flight(registry, digest)) is not None and coming.size == size:
            pieces = coming
        else:
            return None
        self._given[key] = pieces
        self._given.move_to_end(key)
        if len(self._given) > OBJECTS_MAX:
            self._given.popitem(last=False)
        return pieces


class PieceGiver:
    """Answers what is asked at `PATH` with parts of blobs from `blobs`, a registry; leaves all else to `app`.

    `near` tells whether a member is in this zone, `chains` whether the zone is so small that it does without pieces
    (`mirror.peers.upload_slots`).
    """

    def __init__(
        self,
        app: ASGIApp,
        *,
        blobs: ASGIApp,
        supply: Supply,
        pace: Pace,
        contacts: Contacts,
        near: Callable[[str], bool],
        chains: Callable[[], bool] = lambda: False,
    ) -> None:
        self._app = app
        self._blobs = blobs
        self._supply = supply
        self._contacts = contacts
        self._near = near
        self._chains = chains
        self._asked_at: dict[tuple[str, str], float] = {}  # by digest and member
        self._giver: Giver[WantedObject] = Giver(
            lambda each: supply.of(each.repository.registry, each.digest, each.size), pace, contacts
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Give a piece, or say at once that there is none."""
        is_question = scope.get("path") == PATH and scope.get("method") == "GET"
        if not is_question and (_TAKES_PIECES, b"1") not in scope.get("headers", ()):
            await self._app(scope, receive, send)
            return
        reader = next((read_member(value.decode("latin-1")) for name, value in scope["headers"] if name == _READER), "")
        names = (
            ALTERNATIVES_HEADER.lower().encode(),
            write_names(self._contacts.some(NAMES, reader)).encode(),
        )
        if reader and self._near(reader):
            self._contacts.hear([reader])
        if not is_question:
            if self._many_want(scope, reader):
                await _refuse(send, 503, names, (_TAKES_PIECES, b"1"))
            else:
                await self._app(scope, receive, send)
            return
        try:
            wanted = read_question(scope["query_string"])
        except ValueError:
            await _refuse(send, 400, names)
            return
        now = asyncio.get_running_loop().time()
        if reader and self._near(reader) and offers_pieces(scope["query_string"]):
            self._contacts.offer(reader, {each.digest: each.wanted.had for each in wanted}, now)
        answer = self._giver.answer([(each, each.wanted) for each in wanted], now)
        if not isinstance(answer, Gift):
            knows = any(self._supply.takes_part(each.repository.registry, each.digest) for each in wanted)
            await _refuse(send, (503 if isinstance(answer, Full) else 404) if knows else 410, names)
            return

        arrived = refused = False

        async def send_piece(message: Message) -> None:
            nonlocal arrived, refused
            begins = message["type"] == "http.response.start"
            if begins:
                if refused := message["status"] != 206:  # by the rules, or the store: asking for the blob tells why
                    message["status"] = 410
                number = (PIECE_HEADER.lower().encode(), b"%d" % wanted.index(answer.object))
                message["headers"] = [*message.get("headers", ()), names, number]
            await send(message)
            arrived = not (begins or refused or message.get("more_body", False))

        try:
            await self._blobs(_as_part(scope, answer), receive, send_piece)
        finally:
            self._giver.end(answer, arrived=arrived)

    def _many_want(self, scope: Scope, reader: str) -> bool:
        """Whether so many members asked for a blob lately that they do better with pieces of it, which are here."""
        if self._chains():
            return False
        digest, now = scope["path"].rpartition("/")[2], asyncio.get_running_loop().time()
        self._asked_at = {key: at for key, at in self._asked_at.items() if now - at < LATELY_S}
        self._asked_at[digest, reader] = now
        asked = [key for key in self._asked_at if key[0] == digest]
        if len(asked) <= STREAMS_MAX:
            return False
        if len(asked) > STREAMS_MAX + 1:  # a thousand more would tell nothing new
            del self._asked_at[asked[0]]
        registry = dict(parse_qsl(scope["query_string"].decode("latin-1"))).get("ns", "")
        with suppress(InvalidDigestError):
            return self._supply.takes_part(registry, Digest.parse(digest))
        return False


def _as_part(scope: Scope, gift: Gift[WantedObject]) -> Scope:
    """The request as one for a part of the blob."""
    each, length = gift.object, piece_bytes(gift.object.size)
    start = gift.piece * length
    last = min(start + length, each.size) - 1
    path = f"/v2/{each.repository.name}/blobs/{each.digest}"
    return {
        **scope,
        "path": path,
        "raw_path": path.encode(),
        "query_string": f"ns={each.repository.registry}".encode(),
        "headers": [*scope["headers"], (b"range", f"bytes={start + gift.offset}-{last}".encode())],
    }


async def _refuse(send: Send, status: int, *headers: tuple[bytes, bytes]) -> None:
    await send({"type": "http.response.start", "status": status, "headers": [(b"content-length", b"0"), *headers]})
    await send({"type": "http.response.body", "body": b""})
