"""The connections of one client: those in use, and idle ones that wait for the next request to the same server.

Source: RFC 9112 section 9.3.1 (retrying requests).
"""

import asyncio
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from mirror.core.content.throughput import received_on
from mirror.core.http_client.messages import InvalidResponseError

if TYPE_CHECKING:
    import socket
    from collections.abc import Awaitable, Callable, Hashable

    from mirror.core.http_client.connection import Connection


class Pool:
    """A connection pool. It closes a connection that has been idle for `idle_s`, and the oldest idle one if more than
    `size_max` are idle.
    """

    def __init__(self, idle_s: float, size_max: int) -> None:
        self._idle_s = idle_s
        self._size_max = size_max
        # The server of each connection, whether it is idle or in use.
        self._servers: WeakKeyDictionary[Connection, Hashable] = WeakKeyDictionary()
        self._opened_at: WeakKeyDictionary[Connection, float] = WeakKeyDictionary()
        self._idle: dict[Connection, asyncio.TimerHandle] = {}  # oldest first
        self._is_closed = False
        self._closed_bytes = 0

    def __len__(self) -> int:
        return len(self._idle)

    def count_in_use(self) -> int:
        """How many connections carry a request or a response."""
        return sum(each.is_open and each not in self._idle for each in self._servers)

    def received_bytes(self) -> int:
        """The running total of the bytes that have reached this pool's sockets, whether or not they were read."""
        return self._closed_bytes + sum(received_on(each.socket) or 0 for each in self._servers if each.is_open)

    async def request[T](
        self,
        server: Hashable,
        connect: Callable[[], Awaitable[Connection]],
        exchange: Callable[[Connection], Awaitable[T]],
        *,
        reuse: bool = True,
    ) -> T:
        """Run `exchange` on an idle connection to `server`, or on a new one from `connect`. Without `reuse`, the
        connection is always new. If `exchange` raises, the connection is closed.

        The server may have closed an idle connection just before it was reused. So if a reused connection breaks, the
        exchange is repeated once on a new one. After a timeout or an invalid response, it is not repeated.
        """
        connection = self._take(server) if reuse else None
        while True:
            is_new = connection is None
            connection = connection or await connect()
            self._servers[connection] = server
            if is_new:
                self._opened_at[connection] = asyncio.get_running_loop().time()
            connection.before_close = self._count_closed
            try:
                return await exchange(connection)
            except BaseException as error:
                connection.close()
                if is_new or not isinstance(error, OSError) or isinstance(error, TimeoutError | InvalidResponseError):
                    raise
            connection = None

    def keep(self, connection: Connection) -> None:
        """Return a connection to the pool. It must be at the exact end of a response."""
        self._idle[connection] = asyncio.get_running_loop().call_later(self._idle_s, self._drop, connection)
        if self._is_closed or self._idle_s <= 0 or len(self._idle) > self._size_max:
            self._drop(next(iter(self._idle)))

    def expire(self, server: Hashable, age_s: float) -> None:
        """Close the idle connections to a server that were opened at least `age_s` ago."""
        opened_by = asyncio.get_running_loop().time() - age_s
        for connection in self._idle_to(server):
            if self._opened_at[connection] <= opened_by:
                self._drop(connection)

    def is_connected(self, server: Hashable) -> bool:
        """Whether a connection to the server is in use, or idle and still open."""
        for connection in self._idle_to(server):
            if not connection.is_quiet():
                self._drop(connection)
        return any(its == server and each.is_open for each, its in self._servers.items())

    def close(self, *, in_use: bool = False) -> None:
        """Close the idle connections, and from now on each connection that is returned. With `in_use`, also close the
        connections that are in use.
        """
        self._is_closed = True
        for connection in list(self._servers if in_use else self._idle):
            self._drop(connection)

    def _count_closed(self, closing: socket.socket) -> None:
        self._closed_bytes += received_on(closing) or 0

    def _take(self, server: Hashable) -> Connection | None:
        """Remove and return the most recently used idle connection to a server that is still usable."""
        for connection in reversed(self._idle_to(server)):
            self._idle.pop(connection).cancel()
            if connection.is_quiet():
                return connection
            connection.close()
        return None

    def _idle_to(self, server: Hashable) -> list[Connection]:
        return [each for each in self._idle if self._servers.get(each) == server]

    def _drop(self, connection: Connection) -> None:
        if timer := self._idle.pop(connection, None):
            timer.cancel()
        connection.close()
