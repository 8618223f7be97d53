"""An HTTP/1.1 client for peers, whose bodies can be moved without being read (`mirror.peers.connection`).

It speaks the little that peers need of each other: GET and HEAD, answers with a Content-Length. The head of an answer
is read here (`mirror.http1.messages`); the body is left to `mirror.content.pieces`. A connection is
used again only after the exact end of a body. Whatever a peer can get wrong is an `UnavailableError`.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from mirror.content.http_response import read_length, reason
from mirror.content.pieces import moved
from mirror.errors import UnavailableError
from mirror.http1.messages import ResponseParser, write_request
from mirror.http1.pool import Pool
from mirror.peers import connection as peer_connection
from mirror.peers.connection import UnreachableError, connect, read_place

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Mapping

    from mirror.content.pieces import Piece
    from mirror.peers.connection import Connection, Timeout
    from mirror.peers.tls import PeerTls

HEAD_BYTES_MAX: Final = 16 * 1024
IDLE_S: Final = 30.0
"""How long a connection waits for its next use: less than `mirror.server.http_server.KEEP_ALIVE_S`, so that it is
rarely the peer who closes it."""
IDLE_MAX: Final = 128
"""Idle connections to all peers together; beyond, the one that waits longest is closed."""


class PeerClient:
    """Asks peers, and keeps connections to them until `aclose`.

    `tls` is for peers that speak TLS. `timeout` limits the waits for a handshake and for a response.
    """

    def __init__(self, tls: PeerTls | None = None, timeout: Timeout = asyncio.timeout) -> None:
        self._tls = tls
        self._timeout = timeout
        self._idle: Pool[Connection] = Pool(IDLE_S, IDLE_MAX)

    async def aclose(self) -> None:
        """Close the idle connections; the others close when their answers do."""
        self._idle.close()

    async def ask(
        self,
        url: str,
        method: str,
        path: str,
        headers: Mapping[str, str],
        connect_s: float | None = None,
        *,
        connected: Callable[[float], None] = lambda _seconds: None,
    ) -> PeerResponse:
        """Send a request to the peer at `url` (`http[s]://<address>:<port>`); its answer, with the first bytes at hand.

        Raises `UnavailableError`. An idle connection may have been closed by the peer just now, so a request that
        got no answer on one goes out again on a new one. With `connect_s` it goes out on a new one, which is to take no
        longer. `connected` is told how long a new one took.
        """
        try:
            request = write_request(method, path, [("Host", url.partition("//")[2]), *headers.items()])
        except ValueError as error:
            raise UnavailableError(str(error)) from error
        place = read_place(url)
        connection = self._idle.take(place) if connect_s is None else None
        if connection is not None:
            try:
                return await self._exchange(connection, method, request)
            except _StaleError:
                pass
        tls = self._tls.client_context() if self._tls is not None and place[0] == "https" else None
        clock = asyncio.get_running_loop().time
        began = clock()
        within_s = peer_connection.CONNECT_S if connect_s is None else connect_s
        connection = await connect(place, tls, within_s, self._timeout)
        connected(clock() - began)
        return await self._exchange(connection, method, request)

    async def knock(self, url: str, connect_s: float) -> None:
        """Find out whether the peer's machine takes connections, be the peer busy or not. Raises `UnavailableError`."""
        _, address, port = read_place(url)
        (await connect(("http", address, port), None, connect_s)).close()

    def keep(self, connection: Connection) -> None:
        """Take back a connection that is at the exact end of an answer."""
        connection.used = True
        self._idle.put(connection.place, connection)

    async def _exchange(self, connection: Connection, method: str, request: bytes) -> PeerResponse:
        missing = "it did not answer"
        head = ResponseParser(HEAD_BYTES_MAX, has_body=method != "HEAD")
        try:
            async with self._timeout(peer_connection.SILENCE_S):
                await connection.send(request)
                while not head.status:
                    await _receive(connection, head)
                length = 0 if method == "HEAD" else read_length(head)
                if length is None:
                    raise UnavailableError("it answered without a Content-Length")
                missing = "its answer began, and the body did not come (large packets may be lost on the way)"
                while not (head.chunks or head.is_complete):
                    await _receive(connection, head)
                return PeerResponse(self, connection, head, length, b"".join(head.chunks))
        except TimeoutError as error:
            connection.close()
            raise UnreachableError(f"{missing} within {peer_connection.SILENCE_S:g} s") from error
        except OSError as error:
            connection.close()
            raise (_StaleError if connection.used else UnreachableError)(reason(error)) from error
        except BaseException:
            connection.close()
            raise
        finally:
            head.release()


class PeerResponse:
    """A peer's answer: its head, and a body of `length` bytes (a `mirror.content.source.Body`)."""

    def __init__(
        self, client: PeerClient, connection: Connection, head: ResponseParser, length: int, ahead: bytes
    ) -> None:
        self.status = head.status
        self.headers = head.headers
        self.length = length
        self._keep_alive = head.keeps_connection
        self._client = client
        self._connection = connection
        self._ahead = [ahead] if ahead else []
        self._ahead_bytes = len(ahead)
        self._left = length - len(ahead)
        self._received = connection.received() if self._left else None
        self._open = True

    @property
    def came(self) -> int:
        """How many bytes of the body are here, whether its reader has taken them or not."""
        received = None if self._received is None else self._connection.received()
        if received is None or self._received is None:
            return self.length
        return self._ahead_bytes + received - self._received

    @property
    def over(self) -> bool:
        """Whether nothing more is to come."""
        return not (self._open and self._left)

    def cut(self) -> None:
        """Let the body break off here."""
        self._connection.cut()

    async def pieces(self) -> AsyncGenerator[Piece, None]:
        """What came with the head, then the rest as it comes; raises `UnavailableError` when the peer breaks off."""
        if self._ahead:
            yield self._ahead.pop()  # an answer outlives its request until the cycle collector comes
        if self._left:
            async with aclosing(self._connection.body(self._left)) as pieces:
                async for piece in pieces:
                    yield piece
                    self._left -= moved(piece)
            if self._left:
                raise UnavailableError(f"the body broke off: {self._connection.failure}")

    async def aclose(self) -> None:
        """Keep the connection if nothing more will come of this answer, else close it."""
        if not self._open:
            return
        self._open = False
        if self._keep_alive and not self._left:
            self._client.keep(self._connection)
        else:
            self._connection.close()


class _StaleError(UnavailableError):
    """A connection that was idle turned out to be closed."""


async def _receive(connection: Connection, parser: ResponseParser) -> None:
    """Parse the next bytes. An invalid response is the peer's fault, not the network's, so it is no `OSError`."""
    data = await connection.receive()
    try:
        parser.parse(data)
    except OSError as error:
        raise UnavailableError(str(error)) from error
