"""Runs a ZeroMQ socket on the asyncio event loop, for Python 3.14, on which aiozmq cannot be imported.

This module implements the part of `aiozmq.create_zmq_connection` that `gossip.network.channel` uses.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import zmq

if TYPE_CHECKING:
    from collections.abc import Callable


async def create_zmq_connection(
    protocol_factory: Callable[[], Any], _kind: object, *, zmq_sock: zmq.Socket[bytes]
) -> tuple[ZmqConnection, Any]:
    """Start reading and writing a socket, like `aiozmq.create_zmq_connection`."""
    protocol = protocol_factory()
    connection = ZmqConnection(zmq_sock, protocol)
    protocol.connection_made(connection)
    connection.start()
    return connection, protocol


class ZmqConnection:
    """A transport for one socket. libzmq's descriptor is edge-triggered, so every operation checks for new events."""

    def __init__(self, zmq_socket: zmq.Socket[bytes], protocol: Any) -> None:
        self._socket = zmq_socket
        self._descriptor = int(zmq_socket.getsockopt(zmq.FD))
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._buffer: deque[list[bytes]] = deque()
        self._closed = False
        self._paused = False
        self._scheduled: asyncio.Handle | None = None

    def start(self) -> None:
        """Start reading, including the messages that are already queued."""
        if not self._closed:
            self._loop.add_reader(self._descriptor, self._schedule)
            self._schedule()

    def write(self, frames: list[bytes]) -> None:
        """Send a message, or buffer it until the socket accepts it."""
        self._buffer.append(frames)
        self._flush()
        self._schedule()

    def get_write_buffer_size(self) -> int:
        """Return the number of buffered bytes."""
        return sum(map(len, (frame for frames in self._buffer for frame in frames)))

    def pause_reading(self) -> None:
        """Stop reading until `resume_reading` is called."""
        self._paused = True

    def resume_reading(self) -> None:
        """Continue reading."""
        self._paused = False
        self._schedule()

    def abort(self) -> None:
        """Stop immediately, and discard buffered messages."""
        if self._closed:
            return
        self._closed = True
        self._loop.remove_reader(self._descriptor)
        if self._scheduled is not None:
            self._scheduled.cancel()
        self._loop.call_soon(self._protocol.connection_lost, None)

    def _schedule(self) -> None:
        if self._scheduled is None and not self._closed:
            self._scheduled = self._loop.call_soon(self._work)

    def _work(self) -> None:
        self._scheduled = None
        frames = None
        if not self._paused:
            with suppress(zmq.Again):
                frames = self._socket.recv_multipart(zmq.NOBLOCK)
        self._flush()
        # The descriptor signals new events only once, and any of the calls above may have consumed that signal.
        events = int(self._socket.getsockopt(zmq.EVENTS))
        if (events & zmq.POLLIN and not self._paused) or (events & zmq.POLLOUT and self._buffer):
            self._schedule()
        if frames is not None:
            self._protocol.msg_received(frames)

    def _flush(self) -> None:
        while self._buffer:
            try:
                self._socket.send_multipart(self._buffer[0], zmq.NOBLOCK)
            except zmq.Again:
                return
            self._buffer.popleft()
