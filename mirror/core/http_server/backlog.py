"""Accepts the connections that wait at a listening socket in batches. uvloop accepts only one per loop iteration.

On a node with little CPU, one iteration can take half a second. If many peers connect at once, as they do to a leader,
they would time out in the queue. The agent would then spend its CPU on requests whose clients have already left.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from mirror.core.background_tasks import BackgroundTasks

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable

ACCEPTED_MAX: Final = 64
"""The maximum number of further connections that are accepted in one iteration."""


class Backlog:
    """Wraps the protocol factory `make_protocol`, so that each connection that the event loop accepts triggers a batch.

    Set `listener` before serving.
    """

    def __init__(self, make_protocol: Callable[..., asyncio.Protocol]) -> None:
        self.listener: socket.socket | None = None
        self._make_protocol = make_protocol
        self._starting = BackgroundTasks()

    def protocol(self, **arguments: Any) -> asyncio.Protocol:
        """Return the protocol for the connection that the event loop has accepted, and accept those behind it."""
        assert self.listener is not None, "the socket is bound before the first connection"
        make_protocol = partial(self._make_protocol, **arguments)
        with suppress(OSError):  # the queue is empty, or the event loop meets the same error and handles it
            for _ in range(ACCEPTED_MAX):
                self._starting.start(self._start(self.listener.accept()[0], make_protocol))
        return make_protocol()

    async def _start(self, connection: socket.socket, make_protocol: Callable[[], asyncio.Protocol]) -> None:
        try:
            await asyncio.get_running_loop().connect_accepted_socket(make_protocol, connection)
        except OSError:  # the client has left
            connection.close()
