"""Finds the IP address of each client that a listening socket refuses.

libzmq reports only that a handshake failed, and then which file descriptor it closed. This module therefore reads the
peer address of each descriptor when the connection is accepted. That event arrives with a delay. If libzmq has closed
the connection by then, the client is reported without an address.
"""

import os
import socket
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import zmq

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_ABANDONED: Final = zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
"""The event for a handshake that ended without a stated reason, which is usual for a client without a secret. A member
causes the same event if either side is too busy to finish the handshake.
"""
_FAILURES: Final = (zmq.EVENT_HANDSHAKE_FAILED_AUTH, zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL, _ABANDONED)


class Callers:
    """Watches one listening socket, and reports the clients that it refuses.

    - `port` is the socket's port.
    - `refused` is called with the IP address of each refused client, or with "" if the address is unknown.
    - `is_member` returns whether an address belongs to a member. A handshake that a member abandons is not reported.
    """

    def __init__(self, port: int, refused: Callable[[str], None], is_member: Callable[[str], bool]) -> None:
        self._is_member = is_member
        self._port = port
        self._refused = refused
        self._addresses: dict[int, str] = {}
        self._failure = 0  # the failure event of the connection that libzmq will close next, or 0

    def events(self) -> Mapping[int, Callable[[int], None]]:
        """Return a handler for each monitor event. A handler receives the event's value."""
        failures: dict[int, Callable[[int], None]] = {event: partial(self._fail, event) for event in _FAILURES}
        return failures | {zmq.EVENT_ACCEPTED: self._accept, zmq.EVENT_DISCONNECTED: self._close}

    def _accept(self, descriptor: int) -> None:
        self._addresses.pop(descriptor, None)
        with suppress(OSError):
            copy = os.dup(descriptor)  # because a socket object closes its descriptor
            try:
                connection = socket.socket(fileno=copy)
            except OSError:
                os.close(copy)
                return
            with connection:
                local = connection.getsockname()
                if isinstance(local, tuple) and local[1] == self._port:  # else the descriptor has been reused
                    self._addresses[descriptor] = str(connection.getpeername()[0]).removeprefix("::ffff:")

    def _fail(self, event: int, _error: int) -> None:
        self._failure = event

    def _close(self, descriptor: int) -> None:
        """Handle a closed connection. libzmq reports it right after the failure of its handshake, if there was one."""
        address = self._addresses.pop(descriptor, "")
        failure = self._failure
        self._failure = 0
        if failure and not (failure == _ABANDONED and self._is_member(address)):
            self._refused(address)
