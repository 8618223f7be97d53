"""Resolves host names one at a time, in a daemon thread.

If no DNS server responds, a lookup takes up to a minute and cannot be cancelled. In asyncio's small thread pool, such
lookups would delay other work and the exit of the process.
"""

import asyncio
import socket
import threading
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, cast

LOOK_UP_S_MAX: Final = 5.0
"""The timeout of `Resolver.look_up`, including the wait for other lookups."""


class Resolver:
    """Resolves host names without a cache. A lookup first waits for the one that is running."""

    def __init__(self) -> None:
        self._running: asyncio.Future[list[str] | OSError] | None = None

    async def look_up(self, host: str) -> list[str]:
        """Return the IP addresses of a host name. An IP address is returned unchanged.

        Raises `OSError` if the lookup fails, and its subclass `TimeoutError` after `LOOK_UP_S_MAX`. A lookup that hangs
        delays the following ones.
        """
        with suppress(ValueError):
            ip_address(host)
            return [host]
        async with asyncio.timeout(LOOK_UP_S_MAX):
            # Another waiting task may have started the next lookup before this one wakes.
            while self._running is not None and not self._running.done():
                await asyncio.wait({self._running})
            loop = asyncio.get_running_loop()
            self._running = loop.create_future()
            thread = threading.Thread(
                target=_resolve_in_thread, args=(host, loop, self._running), name="resolver", daemon=True
            )
            thread.start()
            await asyncio.wait([running := self._running])  # a timeout must not cancel it
            result = running.result()
        if isinstance(result, OSError):
            raise result
        return result


def _resolve_in_thread(host: str, loop: asyncio.AbstractEventLoop, future: asyncio.Future[list[str] | OSError]) -> None:
    result: list[str] | OSError
    try:
        # Ask for one socket type, so that each address is returned once.
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        result = [cast("str", entry[4][0]) for entry in found]
    except OSError as error:
        result = error
    except UnicodeError as error:  # a label that is empty or too long
        result = OSError(f"{host!r} is not a host name: {error}")
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(future.set_result, result)
