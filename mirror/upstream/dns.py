"""What the names of registries mean: remembered, so that name servers that do not answer hold up no pull twice.

Whoever asks waits for `ANSWER_S_MAX`, once, while the look-up goes on. From then on the last known addresses count, or
there are none, at once, until a look-up ends. A runtime has a resolver of its own, which may do better.
"""

from __future__ import annotations

import asyncio
import socket
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from socket import AddressFamily

    from aiohttp.abc import ResolveResult

ANSWER_S_MAX: Final = 0.9
"""How long a name server may take. A pull waits this long, once, if none answers, and a dead end may cost it 1 s."""
FRESH_S: Final = 10.0
"""How long addresses count before they are asked for again."""
NAMES_MAX: Final = 1024
"""Names that are remembered; the one that was asked for longest ago goes first."""


class Names:
    """The names that were asked for, each with a port."""

    def __init__(self) -> None:
        self._names: OrderedDict[tuple[str, int, AddressFamily], _Name] = OrderedDict()

    async def look_up(self, host: str, port: int, family: AddressFamily) -> list[ResolveResult]:
        """The addresses of a host. Raises `OSError` when there are none, or none are known in time."""
        key = host, port, family
        name = self._names.setdefault(key, _Name())
        self._names.move_to_end(key)
        if len(self._names) > NAMES_MAX:
            self._names.popitem(last=False)[1].close()
        return await name.look_up(*key)

    async def close(self) -> None:
        """Look up nothing more."""
        for name in self._names.values():
            name.close()


async def resolve(host: str, port: int, family: AddressFamily) -> list[ResolveResult]:
    """Ask the system. Raises `OSError`."""
    found = await asyncio.get_running_loop().getaddrinfo(
        host, port, family=family, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG
    )
    flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
    return [
        {"hostname": host, "host": str(place[0]), "port": port, "family": kind, "proto": protocol, "flags": flags}
        for kind, _, protocol, _, place in found
    ]


class _Name:
    """What is known of one name; `asking` is the look-up under way."""

    def __init__(self) -> None:
        self._addresses: list[ResolveResult] = []
        self._known_at = float("-inf")
        self._is_silent = False
        self._asking: asyncio.Task[list[ResolveResult]] | None = None

    async def look_up(self, host: str, port: int, family: AddressFamily) -> list[ResolveResult]:
        if asyncio.get_running_loop().time() - self._known_at < FRESH_S:
            return self._addresses
        asking = self._asking
        if asking is None:
            asking = self._asking = asyncio.create_task(resolve(host, port, family))
            asking.add_done_callback(self._answered)
        await asyncio.wait({asking}, timeout=0 if self._is_silent else ANSWER_S_MAX)
        if asking.done() and not asking.cancelled():  # `close` cancels the look-up, but not this request
            return asking.result()
        self._is_silent = True
        if not self._addresses:
            raise TimeoutError(f"the name servers do not answer for {host}")
        return self._addresses

    def close(self) -> None:
        if self._asking is not None:
            self._asking.cancel()

    def _answered(self, asking: asyncio.Task[list[ResolveResult]]) -> None:
        self._asking = None
        if asking.cancelled():
            return
        self._is_silent = False
        if asking.exception() is None:
            self._addresses, self._known_at = asking.result(), asyncio.get_running_loop().time()
