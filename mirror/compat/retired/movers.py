"""The released classes that send the bytes of a file or a socket to a client.

They are adapters for `mirror.core.http_server.sendfile.Sender`. A caller may close its file descriptors right after
`stop`, before the sender's task has ended, so the sender uses duplicates of them.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from mirror.core.content.chunks import FileChunk, SocketChunk
from mirror.core.http_server.asgi_extensions import ClientGoneError
from mirror.core.http_server.sendfile import Sender

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Coroutine
    from concurrent.futures import Executor

    from mirror.compat.retired.pipes import Pipe


class Mover:
    """Sends a body to a client in a background task. The argument `source_s` is accepted for compatibility and ignored.

    The future `done` resolves to "" if all bytes were sent, or to the reason why the source ended early. It raises
    `ClientGoneError` if the client disconnected.
    """

    def __init__(self, client: socket.socket, length: int, source_s: float) -> None:
        self._length = length
        self._duplicates = ExitStack()
        self._sender = Sender(self._duplicates.enter_context(client.dup()))
        self._task: asyncio.Task[None] | None = None
        self.done: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    @property
    def sent(self) -> int:
        """The bytes sent so far."""
        return self._sender.sent

    @property
    def source_s(self) -> float:
        """The time spent waiting for the source."""
        return self._sender.source_s

    def stop(self, error: BaseException | None = None, reason: str = "") -> None:
        """Stop sending, and complete `done` with `error` or else with `reason`."""
        if self._task is not None:
            self._task.cancel()
        if self.done.done():
            return
        if error is None:
            self.done.set_result(reason)
        else:
            self.done.set_exception(error)

    def _duplicate(self, descriptor: int) -> int:
        duplicate = os.dup(descriptor)
        self._duplicates.callback(os.close, duplicate)
        return duplicate

    def _start(self, sending: Coroutine[Any, Any, None]) -> None:
        self._task = asyncio.create_task(sending)
        self._task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._sender.close()
        self._duplicates.close()
        error = None if task.cancelled() else task.exception()
        self.stop(error if isinstance(error, ClientGoneError) else None, str(error or ""))


class FileMover(Mover):
    """Sends the bytes of `file` at `positions`.

    `is_kept` returns whether those bytes are still in the file. `more` is accepted for compatibility and ignored.
    """

    def __init__(
        self,
        client: socket.socket,
        file: int,
        positions: range,
        disk: Executor,
        is_kept: Callable[[], bool],
        *,
        more: object = None,
    ) -> None:
        super().__init__(client, len(positions), 0.0)
        piece = FileChunk(self._duplicate(file), positions.start, len(positions), is_kept)
        self._start(self._sender.send_file(piece, disk))


class SocketMover(Mover):
    """Splices `length` bytes from the socket `source` to the client, through `pipe`."""

    def __init__(self, client: socket.socket, source: socket.socket, length: int, silence_s: float, pipe: Pipe) -> None:
        super().__init__(client, length, silence_s)
        piece = SocketChunk(self._duplicates.enter_context(source.dup()), length, silence_s)
        self._start(self._sender.send_socket(piece, (self._duplicate(pipe.read_end), self._duplicate(pipe.write_end))))

    @property
    def held(self) -> int:
        """An upper bound of the bytes in the pipe; 0 once all were sent."""
        return self._length - self.sent
