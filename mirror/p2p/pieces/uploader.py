"""Serves requests for pieces (`mirror.p2p.pieces.messages`). ASGI middleware of the peer listener.

`mirror.p2p.pieces.upload_policy` picks the piece. The request is then rewritten to a range request for the blob, so the
permissions, rate limit and metrics of ordinary uploads apply.

The middleware also sees the ordinary requests for a blob, whose response is a *stream*: the bytes in order, from this
one node. If many members ask for a stream of the same blob, it tells them to exchange pieces instead.
"""

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from cachetools import FIFOCache
from starlette.datastructures import Headers, MutableHeaders, QueryParams
from starlette.responses import Response

from mirror.core.content.piece_state import Pieces
from mirror.p2p.peers.headers import ALTERNATIVES_HEADER, READER_HEADER, TAKES_PIECES_HEADER, read_member, write_names
from mirror.p2p.peers.upload_slots import requested_blob
from mirror.p2p.pieces.messages import PATH, PIECE_HEADER, offers_pieces, read_question
from mirror.p2p.pieces.upload_policy import NAMES, Full, Upload, Uploader

if TYPE_CHECKING:
    from collections.abc import Callable

    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from mirror.core.oci import Digest
    from mirror.p2p.cluster.members import OwnNode
    from mirror.p2p.pieces.download_policy import Contacts, PieceRate
    from mirror.p2p.pieces.messages import WantedObject
    from mirror.p2p.transfers.single_flight import Transfers

OBJECTS_MAX: Final = 256
"""The maximum number of blobs for which this node remembers how often it sent each piece."""
STREAMS_MAX: Final = 4
"""How many members may request one blob within `RECENT_S` before it counts as *popular*.

Up to this number, members get streams, which cost less CPU than pieces. Only members that could use pieces instead are
counted (`TAKES_PIECES_HEADER`).
"""
RECENT_S: Final = 15.0
"""How long a member's request for a blob counts towards `STREAMS_MAX`."""


class Availability:
    """Finds the pieces that this node has of a blob."""

    def __init__(self, transfers: Transfers, node: OwnNode) -> None:
        self._transfers = transfers
        self._node = node
        # The result of `of` for recent blobs, by digest and size. `Pieces` counts how often each piece was sent, and
        # this keeps those counts when a blob moves from its download into the store.
        self._served: FIFOCache[tuple[Digest, int], Pieces] = FIFOCache(OBJECTS_MAX)

    def takes_part(self, registry: str, digest: Digest) -> bool:
        """Whether this node has pieces of the blob, or will in a moment."""
        return (
            self._node.holds(digest)
            or self._transfers.opens(registry, digest)
            or self._transfers.pieces(registry, digest) is not None
        )

    def of(self, registry: str, digest: Digest, size: int) -> Pieces | None:
        """Return the pieces that this node has of a blob, or None if it neither stores nor downloads the blob.

        A download of another `size` does not count. The size of a stored blob is not checked.
        """
        key = digest, size
        is_held = self._node.holds(digest)
        pieces = Pieces.complete(size, self._served.get(key)) if is_held else self._transfers.pieces(registry, digest)
        if pieces is None or pieces.size != size:
            return None
        self._served[key] = pieces
        return pieces


class PieceUploader:
    """Serves requests for pieces, and passes most other requests to `app`.

    The exception is a request for a stream of a popular blob (`STREAMS_MAX`). It gets a 503 that tells the requester to
    use pieces, provided that this node has pieces of the blob or soon will.

    - `blobs` is the app that serves ranges of blobs.
    - `supply` finds the pieces that this node has.
    - `pace` is the rate at which pieces arrive at this node, and `contacts` are the other members that exchange pieces.
      Both are shared with this node's downloader (`mirror.p2p.pieces.download_policy`).
    - `near` says whether a member is in this node's zone.
    - `chains` says whether the zone is small enough for chains, in which case no member is told to use pieces.
    """

    def __init__(
        self,
        app: ASGIApp,
        *,
        blobs: ASGIApp,
        supply: Availability,
        pace: PieceRate,
        contacts: Contacts,
        near: Callable[[str], bool],
        chains: Callable[[], bool],
    ) -> None:
        self._app = app
        self._blobs = blobs
        self._supply = supply
        self._contacts = contacts
        self._near = near
        self._chains = chains
        self._asked_at: dict[tuple[Digest, str], float] = {}  # by blob and member
        self._uploader: Uploader[WantedObject] = Uploader(
            lambda each: supply.of(each.repository.registry, each.digest, each.size), pace, contacts
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a piece, or tell a member that asks for a popular blob to use pieces."""
        asks_for_piece = scope.get("path") == PATH and scope.get("method") == "GET"
        headers = Headers(raw=scope.get("headers", []))
        app = self._app
        # In a request for a stream, `TAKES_PIECES_HEADER` says that the member could use pieces instead. In the 503
        # below, the same header tells it to do so.
        if asks_for_piece or headers.get(TAKES_PIECES_HEADER) == "1":
            reader = read_member(headers.get(READER_HEADER))
            # The response names a few other members that the requester can ask for pieces.
            names = {ALTERNATIVES_HEADER: write_names(self._contacts.some(NAMES, reader))}
            neighbour = reader if reader and self._near(reader) else None
            if neighbour:
                self._contacts.hear([neighbour])
            if asks_for_piece:
                app = self._answer(scope["query_string"], neighbour, names)
            elif not self._chains() and self._is_popular(scope, reader):
                app = Response(None, 503, names | {TAKES_PIECES_HEADER: "1"})
        await app(scope, receive, send)

    def _answer(self, query: bytes, neighbour: str | None, headers: dict[str, str]) -> ASGIApp:
        """Return the response to a request for a piece. The caller has to run it, or its upload slot is never freed.

        `neighbour` is the requesting member if it is in this node's zone, and otherwise None.
        """
        try:
            wanted = read_question(query)
        except ValueError:
            return Response(None, 400, headers)
        now = asyncio.get_running_loop().time()
        if neighbour and offers_pieces(query):
            self._contacts.offer(neighbour, {each.digest: each.wanted.had for each in wanted}, now)
        answer = self._uploader.answer([(each, each.wanted) for each in wanted], now)
        if isinstance(answer, Upload):
            return partial(self._upload, answer, headers | {PIECE_HEADER: str(wanted.index(answer.object))})
        # There is nothing to send now. The status tells the requester what to do:
        #
        # - 503: no upload slot is free, so ask again later.
        # - 404: this node has no suitable piece, so ask again later.
        # - 410: this node neither has nor fetches any of the blobs, so ask for a stream.
        if any(self._supply.takes_part(each.repository.registry, each.digest) for each in wanted):
            return Response(None, 503 if isinstance(answer, Full) else 404, headers)
        return Response(None, 410, headers)

    async def _upload(
        self, upload: Upload[WantedObject], headers: dict[str, str], scope: Scope, receive: Receive, send: Send
    ) -> None:
        arrived = refused = False

        async def send_piece(message: Message) -> None:
            nonlocal arrived, refused
            begins = message["type"] == "http.response.start"
            if begins:
                # Any status but 206 becomes 410, because a 404 or 503 would mean "ask again later". If a rule or the
                # store refused, the downloader learns why when it requests the blob as a stream.
                if refused := message["status"] != 206:
                    message["status"] = 410
                MutableHeaders(scope=message).update(headers)
            await send(message)
            # The piece counts as sent once the last message of a 206's body has gone out.
            arrived = not (begins or refused or message.get("more_body", False))

        try:
            await self._blobs(_as_range_request(scope, upload), receive, send_piece)
        finally:
            self._uploader.end(upload, arrived=arrived)

    def _is_popular(self, scope: Scope, reader: str) -> bool:
        """Record a request for a blob, and return whether the blob is popular and this node can serve pieces of it."""
        if (digest := requested_blob(scope)) is None:
            return False
        now = asyncio.get_running_loop().time()
        self._asked_at = {key: at for key, at in self._asked_at.items() if now - at < RECENT_S}
        self._asked_at[digest, reader] = now
        requesters = [key for key in self._asked_at if key[0] == digest]
        if len(requesters) > STREAMS_MAX + 1:  # more entries would not change the result
            del self._asked_at[requesters[0]]
        registry = QueryParams(scope["query_string"]).get("ns", "")
        return len(requesters) > STREAMS_MAX and self._supply.takes_part(registry, digest)


def _as_range_request(scope: Scope, upload: Upload[WantedObject]) -> Scope:
    blob = upload.object
    positions = Pieces(blob.size).positions(upload.piece, upload.offset)
    path = f"/v2/{blob.repository.name}/blobs/{blob.digest}"
    return {
        **scope,
        "path": path,
        "raw_path": path.encode(),
        "query_string": f"ns={blob.repository.registry}".encode(),
        "headers": [*scope["headers"], (b"range", f"bytes={positions.start}-{positions.stop - 1}".encode())],
    }
