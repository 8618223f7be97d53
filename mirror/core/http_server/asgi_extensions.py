"""ASGI extensions that let an app send bytes from a file or a socket without reading them.

If `scope["extensions"]` has the name `ZERO_COPY_SEND` or `SPLICE`, the app may send a message of that type instead of
`http.response.body`. The response must have a Content-Length. As usual, it ends with the first message that does not
set `more_body`.

`ZERO_COPY_SEND` is ASGI's standard "Zero Copy Send". Its keys are:

- `file`: a file descriptor, or an object that has one;
- `offset` and `count`: the range to send, by default from the file's position to its end;
- `is_kept`: this project's addition, a function that returns whether the bytes are still in the file
  (`mirror.core.content.chunks.FileChunk`).

`SPLICE` is this project's own extension. Its keys are:

- `socket`: a non-blocking socket to read from;
- `count`: the number of bytes to send;
- `silence_s`: how long the socket may deliver nothing while the client is ready for more.

For both types, `send` returns once it has passed on all the bytes, or raises one of the errors below. After
`EndedEarlyError` the response is correct so far, and can continue from another source.

`scope["extensions"][SPLICE]` has two functions, which apply to messages of both types. They return 0 if the server had
to copy the bytes.

- `moved` returns how many bytes of the current message the kernel has accepted;
- `source_s` returns how long the last message waited for its file or socket.

With TLS, the app has to read a file itself. `scope["extensions"][WRITE_BUFFER]["reserve"]()` is then an asynchronous
context manager. Its value is the most bytes that the app should send inside the block. On leaving, it waits until the
kernel has taken them, so a client that stalls keeps few bytes in the agent's memory. Entering raises `ClientGoneError`
if the client has left.

`REASON` is an extra key of `http.response.start`, with text to append to the status line. Other servers ignore it.
"""

from typing import Final

ZERO_COPY_SEND: Final = "http.response.zerocopysend"
SPLICE: Final = "skvaller.response.splice"
WRITE_BUFFER: Final = "skvaller.response.write_buffer"
REASON: Final = "skvaller.response.reason"


class ClientGoneError(ConnectionError):
    """The client disconnected or stalled after `sent` bytes of the message. The connection is closed."""

    def __init__(self, message: str, sent: int) -> None:
        super().__init__(message)
        self.sent = sent


class EndedEarlyError(OSError):
    """The file or socket ended or failed after `sent` bytes, all of which went to the client."""

    def __init__(self, message: str, sent: int) -> None:
        super().__init__(message)
        self.sent = sent
