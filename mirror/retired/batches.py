"""Questions to the same member at the same moment travel in one message: to send one costs more than to decide it.

A batch is `WORD` and its questions, one a line (they are JSON without line ends). Its answer has a line for each; an
empty one was not answered, and is asked again alone. Only members that say so are sent batches.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from gossip import UnansweredError
from mirror.herd.batches import QUESTIONS_MAX, WORD

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.retired.protocols import Members

PART_BYTES_MAX: Final = 2048
"""A larger question goes alone: it hands over an object."""

_Batch = list[tuple[bytes, "asyncio.Future[bytes | None]"]]


class Batches:
    """The `members`, asked together within a turn of the event loop. `takes` says who understands that."""

    def __init__(self, members: Members, takes: Callable[[str], bool]) -> None:
        self._members = members
        self._takes = takes
        self._gathered: dict[tuple[str, float], _Batch] = {}
        self._sending: set[asyncio.Task[None]] = set()

    async def ask(self, name: str, payload: bytes, timeout_s: float) -> bytes:
        """What a member answers. Raises `gossip.UnansweredError`."""
        if len(payload) <= PART_BYTES_MAX and self._takes(name):
            loop = asyncio.get_running_loop()
            batch = self._gathered.get((name, timeout_s))
            if batch is None:
                batch = self._gathered[name, timeout_s] = []
                loop.call_soon(self._close, name, timeout_s)
            if len(batch) < QUESTIONS_MAX:
                answered: asyncio.Future[bytes | None] = loop.create_future()
                batch.append((payload, answered))
                if answer := await answered:
                    return answer
                if answer is None:
                    raise UnansweredError(f"{name} did not answer within {timeout_s:g} s")
        return await self._members.ask(name, payload, timeout_s)

    async def aclose(self) -> None:
        """Wait for no more answers."""
        for task in self._sending:
            task.cancel()
        await asyncio.gather(*self._sending, return_exceptions=True)

    def _close(self, name: str, timeout_s: float) -> None:
        batch = [each for each in self._gathered.pop((name, timeout_s)) if not each[1].done()]
        if len(batch) < 2:
            _tell(batch, [b""] * len(batch))
            return
        task = asyncio.create_task(self._send(name, batch, timeout_s))
        self._sending.add(task)
        task.add_done_callback(self._sending.discard)

    async def _send(self, name: str, batch: _Batch, timeout_s: float) -> None:
        try:
            answer = await self._members.ask(name, WORD + b"\n".join(payload for payload, _ in batch), timeout_s)
            lines = answer.split(b"\n")
            _tell(batch, lines if len(lines) == len(batch) else [b""] * len(batch))
        except UnansweredError:
            pass
        finally:
            _tell(batch, [None] * len(batch))


def _tell(batch: _Batch, answers: list[bytes] | list[None]) -> None:
    for (_, answered), answer in zip(batch, answers, strict=True):
        if not answered.done():
            answered.set_result(answer)
