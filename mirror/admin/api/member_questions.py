"""Asks members, on their port for peers, what they alone know: for a page that somebody looks at now."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

import orjson

from mirror.core.errors import UnavailableError

if TYPE_CHECKING:
    from mirror.p2p.cluster.members import Holder, Index

ANSWER_S_MAX: Final = 2.0
AT_ONCE: Final = 16
COUNT_MAX: Final = 2**53 - 1
"""The greatest number that JSON carries everywhere."""


class Askable(Protocol):
    """The peers, as far as questions go."""

    async def ask_part(self, holder: Holder, path: str) -> bytes:
        """What a member answers. Raises `UnavailableError`."""
        ...


@dataclass(frozen=True, slots=True)
class MemberQuestions:
    """Asks the `peers` in the `cluster`."""

    peers: Askable
    cluster: Index

    async def ask(self, name: str, path: str) -> dict[str, Any]:
        """What a member answers; nothing if it does not, or does not know the question (an earlier release)."""
        holder = self.cluster.member(name)
        if holder is None:
            return {}
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                answer = orjson.loads(await self.peers.ask_part(holder, path))
        except (UnavailableError, TimeoutError, ValueError):
            return {}
        return answer if isinstance(answer, dict) else {}


def count(value: object) -> int:
    """A number that a member told, or 0 if it is none that can be."""
    return value if isinstance(value, int) and 0 <= value <= COUNT_MAX else 0
