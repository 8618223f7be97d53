"""Questions that go to the same member at the same moment travel in one message.

On a full link, each further round trip waits behind image bytes. Without batches, a pull of 12 small layers at 200 kB/s
takes 0.2 s longer (`python -m tests.benchmark.dead_ends slow-link`).

A batch is `WORD` and its questions, one a line (they are JSON without line ends). Its answer has a line for each; an
empty one was not answered, and is asked again alone. Only members that say so are sent batches.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from gossip import UnansweredError
from gossip.wire.messages import QUESTION_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.p2p.coordination.claims import Members

WORD: Final = b"batch\n"
QUESTIONS_MAX: Final = 32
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


def answer_batches(answer: Callable[[str, bytes], bytes]) -> Callable[[str, bytes], bytes]:
    """What answers batches as well as single questions. Both raise ValueError for what cannot be read."""

    def answer_all(member: str, question: bytes) -> bytes:
        if not question.startswith(WORD):
            return answer(member, question)
        parts = question.removeprefix(WORD).split(b"\n", QUESTIONS_MAX)
        if len(parts) > QUESTIONS_MAX:
            raise ValueError(f"a batch has at most {QUESTIONS_MAX} questions")
        lines, room = [], QUESTION_BYTES_MAX - len(parts)
        for part in parts:
            try:
                line = answer(member, part)
            except ValueError:
                line = b""  # it is counted when it comes alone
            lines.append(line if len(line) <= room else b"")
            room -= len(lines[-1])
        return b"\n".join(lines)

    return answer_all


def _tell(batch: _Batch, answers: list[bytes] | list[None]) -> None:
    for (_, answered), answer in zip(batch, answers, strict=True):
        if not answered.done():
            answered.set_result(answer)
