"""A leader that hears of another one gives way to it.

On full links a coordinator's answer may be so late that the next in rank is asked, who has not heard of the leader yet.
Then two nodes fetch the same from the registry, and the answers to their renewals tell them. Each keeps its connection
to the registry until it has bytes from the other, so a try that fails loses nothing. It reads nothing meanwhile, so of
two that try at the same time only the one that has less succeeds.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from mirror.core.content.chunks import moved
from mirror.core.errors import LeftBehindError, SourceError
from mirror.p2p.coordination.messages import End

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable

    from mirror.core.content.chunks import Piece
    from mirror.core.content.source import Content
    from mirror.p2p.coordination.claims import Lease

REST_BYTES_MIN: Final = 8_000_000
"""Less is not worth a pause."""
TRY_S: Final = 3.0
TRIES_MAX: Final = 3
PAUSE_S: Final = 5.0
"""Between two tries: in the first seconds of a roll-out everybody looks for a place."""


def give_way(content: Content, lease: Lease, open_at: Callable[[str, int], Awaitable[Content]]) -> None:
    """Let what comes from the registry go on from the lease's rival, if there is one.

    `open_at` opens it at a member and an offset, or raises `LeftBehindError` to have its reader look for a source anew.
    """
    if content.positions and len(content.positions) > REST_BYTES_MIN:
        content.body = _Body(content, content.positions, lease, open_at)


class _Body:
    def __init__(
        self, content: Content, positions: range, lease: Lease, open_at: Callable[[str, int], Awaitable[Content]]
    ) -> None:
        self._content = content
        self._body = content.body
        self._positions = positions
        self._lease = lease
        self._open_at = open_at
        self._rest: Content | None = None

    async def pieces(self) -> AsyncGenerator[Piece, None]:
        """The bytes in order, from the registry and then perhaps from a peer."""
        clock = asyncio.get_running_loop().time
        position, tries, next_at = self._positions.start, TRIES_MAX, clock()
        async with aclosing(self._body.pieces()) as pieces:
            async for piece in pieces:
                yield piece
                position += moved(piece)
                is_worth_it = tries and self._positions.stop - position > REST_BYTES_MIN
                if self._lease.rival and is_worth_it and clock() >= next_at:
                    self._rest = await self._try(position)
                    if self._rest is not None:
                        break
                    tries, next_at = tries - 1, clock() + PAUSE_S
        if self._rest is None:
            return
        self._content.givers += self._rest.givers
        self._content.relays += self._rest.relays
        self._content.lineage = self._rest.lineage
        self._lease.end(End.LOST)
        await self._body.aclose()
        async with aclosing(self._rest.body.pieces()) as pieces:
            async for piece in pieces:
                yield piece

    async def aclose(self) -> None:
        """Release both sources."""
        await self._body.aclose()
        if self._rest is not None:
            await self._rest.body.aclose()

    async def _try(self, position: int) -> Content | None:
        try:
            async with asyncio.timeout(TRY_S):
                rest = await self._open_at(self._lease.rival, position)
        except LeftBehindError:
            raise
        except (SourceError, OSError):  # a time-out too
            return None
        if rest.positions == range(position, self._positions.stop):
            return rest
        await rest.body.aclose()
        return None
