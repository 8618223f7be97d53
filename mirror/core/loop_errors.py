"""Logs the errors that no task receives, except one that is harmless.

A timeout can cancel uvloop's `create_connection` in the iteration in which the TLS handshake ends. uvloop then closes
the socket, and still tries to send the handshake's last message. The caller gets its timeout and retries as usual, so
the failed write needs no traceback. This affects every https request with aiohttp, such as those for a Lease.
"""

import logging
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import asyncio

log = logging.getLogger("mirror")


def log_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """The exception handler of an agent's event loop."""
    error = context.get("exception")
    is_from_tls = context.get("message") == "Fatal error on SSL protocol"
    if is_from_tls and isinstance(error, RuntimeError) and "the handler is closed" in str(error):
        log.debug("a TLS connection was closed at the end of its handshake: %s", error)
    else:
        loop.default_exception_handler(context)
