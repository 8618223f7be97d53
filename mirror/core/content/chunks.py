"""The parts that a body consists of. Each consumer moves them in the most efficient way that it supports.

These parts are called `Piece` in the code, but are unrelated to the pieces that peers exchange (`piece_state`). A part
is bytes in memory, a range of a file, bytes that will arrive on a connection, or bytes that arrive in the consumer's
own file (only with `Request.gaps`). The zero-copy server moves files and connections without reading them
(`mirror.core.http_server.zero_copy`). Other consumers use `read_piece`.

The consumer sets `sent` to the number of bytes that it has moved, and then requests the next part. The body's generator
then sees whether its source broke off (`sent < length`), and where. If the consumer's own client is gone, the consumer
closes the generator instead.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.core.threads import in_thread

if TYPE_CHECKING:
    import socket
    from collections.abc import AsyncGenerator, Callable

    from mirror.core.content.gaps import Gaps

FILE_READ_BYTES: Final = 1024 * 1024
"""How much of a file is read at a time, in a thread. Larger reads cost memory per transfer and save little."""
SOCKET_READ_BYTES: Final = 64 * 1024
"""How much is read from a connection at a time. Other tasks run between two reads. A server without zero copy buffers
this much for each slow client.
"""
NOT_KEPT: Final = "its bytes are kept no longer"


@dataclass(slots=True)
class FilePiece:
    """`length` bytes of a file from `start` on. The body owns the descriptor, and keeps it open until it is closed.

    `is_kept` returns whether the bytes are still in the file. The consumer calls it on the event loop, after each read
    into memory and before each call that moves bytes. `more` is ignored, and exists because earlier releases pass it.
    """

    descriptor: int
    start: int
    length: int
    is_kept: Callable[[], bool] = lambda: True
    sent: int = 0
    failure: str = ""
    """Why `sent` is less than `length`, as a message for the log."""
    more: object = None


@dataclass(slots=True)
class SocketPiece:
    """The next `length` bytes of a non-blocking connection. The body owns the connection, and no other code reads from
    it.

    The source has broken off if the consumer waits `silence_s` for bytes and none arrive.
    """

    socket: socket.socket
    length: int
    silence_s: float
    sent: int = 0
    failure: str = ""
    """Why `sent` is less than `length`, as a message for the log."""


@dataclass(slots=True)
class GapsPiece:
    """The rest of an object, of `length` bytes, which other tasks write into the consumer's file in any order."""

    gaps: Gaps
    length: int
    sent: int = 0
    failure: str = ""
    """Why no more pieces arrive, as a message for the log."""


Piece = bytes | FilePiece | SocketPiece | GapsPiece


def moved(piece: Piece) -> int:
    """Return how many bytes of a piece the consumer has taken. This is final once it requests the next piece."""
    return len(piece) if isinstance(piece, bytes) else piece.sent


async def read_piece(piece: Piece) -> AsyncGenerator[bytes, None]:
    """Read a piece as chunks of bytes. `sent` counts the bytes that the consumer has taken.

    If the source ends early, this sets `failure` and returns. The body's generator sees that when it continues.
    """
    if isinstance(piece, bytes):
        yield piece
        return
    assert not isinstance(piece, GapsPiece), "these bytes are in the consumer's file"
    while piece.sent < piece.length:
        try:
            chunk = await (_read_file(piece) if isinstance(piece, FilePiece) else _read_socket(piece))
        except (OSError, TimeoutError) as error:
            piece.failure = str(error) or type(error).__name__
            return
        if isinstance(piece, FilePiece) and not piece.is_kept():
            piece.failure = NOT_KEPT
            return
        if not chunk:
            piece.failure = f"it ended {piece.length - piece.sent} bytes early"
            return
        yield chunk
        piece.sent += len(chunk)


async def _read_file(piece: FilePiece) -> bytes:
    """Read in a thread, so that the disk never blocks the event loop."""
    wanted = min(FILE_READ_BYTES, piece.length - piece.sent)
    return await in_thread(os.pread, piece.descriptor, wanted, piece.start + piece.sent)


async def _read_socket(piece: SocketPiece) -> bytes:
    await asyncio.sleep(0)  # otherwise a source that always has bytes ready would starve other tasks
    wanted = min(SOCKET_READ_BYTES, piece.length - piece.sent)
    try:
        async with asyncio.timeout(piece.silence_s):
            return await asyncio.get_running_loop().sock_recv(piece.socket, wanted)
    except TimeoutError:
        raise TimeoutError(f"it was silent for {piece.silence_s:g} s") from None
