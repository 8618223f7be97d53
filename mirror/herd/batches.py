"""Answers to batches, in which agents of earlier releases send several questions in one message.

A batch is `WORD` and its questions, one a line (they are JSON without line ends). Its answer has a line for each. An
empty line was not answered, and the sender repeats that question alone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from gossip.wire.messages import QUESTION_BYTES_MAX
from mirror import released

if TYPE_CHECKING:
    from collections.abc import Callable

WORD: Final = b"batch\n"
QUESTIONS_MAX: Final = 32

__getattr__ = released.names_of(__name__)


def answer_batches(answer: Callable[[str, bytes], bytes]) -> Callable[[str, bytes], bytes]:
    """Wrap `answer` so that it answers batches too. Both raise ValueError for an invalid question."""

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
