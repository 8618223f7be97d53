"""What the mirror saved: bytes and pulls that did not come from a registry, on this node and on all.

    GET /-/api/savings   this node's, and the sum of all nodes that told theirs
    GET /-/savings       on the port for peers: this node's

Each agent counts since it started. Nobody is asked while nobody looks. A look asks every member that told nothing yet,
and then those whose answer is the oldest, `RENEWED_MAX` at a time: so a look costs the same in a large cluster.
"""

from __future__ import annotations

import asyncio
from dataclasses import asdict, dataclass, fields
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from mirror.admin.api.member_questions import AT_ONCE, count

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.datastructures import QueryParams

    from gossip import Node
    from mirror.admin.api.routes import Answer
    from mirror.core.observability.metrics import Metrics

LOOK_S: Final = 2.0
"""Whom there is no time to ask is asked at the next look."""
RENEWED_MAX: Final = 64
TURN_S: Final = 2.0
"""Who looks sooner gets the last answer."""


@dataclass(frozen=True, slots=True)
class Given:
    """What clients were given, and what of it came from registries. An object for several clients comes once."""

    bytes: int = 0
    upstream_bytes: int = 0
    pulls: int = 0
    upstream_pulls: int = 0


def given_here(metrics: Metrics) -> Given:
    """What this agent's clients got since it started. An image that was prefetched and then pulled counts once."""
    totals = metrics.totals()
    return Given(totals.served_bytes, totals.upstream_bytes, totals.pulls, totals.upstream_pulls)


def answer_given(metrics: Metrics) -> Answer:
    """Gives what this agent counted, to members that add it up."""

    async def answer(_: QueryParams) -> object:
        return asdict(given_here(metrics))

    return answer


class Savings:
    """Adds up what the members tell; `ask` is `mirror.admin.api.member_questions.MemberQuestions.ask`."""

    def __init__(self, node: Node, metrics: Metrics, ask: Callable[[str, str], Awaitable[dict[str, Any]]]) -> None:
        self._node = node
        self._metrics = metrics
        self._ask = ask
        self._told: dict[str, Given | None] = {}
        """By member, the one that was asked longest ago first; None if it does not say."""
        self._turn = asyncio.Lock()
        self._next_at = float("-inf")

    async def answer(self, _: QueryParams) -> object:
        """`here` and `cluster`, and how many of the `nodes` have told."""
        async with self._turn:
            clock = asyncio.get_running_loop().time
            if clock() >= self._next_at:
                await self._look()
                self._next_at = clock() + TURN_S
        here = given_here(self._metrics)
        told = [here, *(each for each in self._told.values() if each)]
        total = Given(*(sum(getattr(each, field.name) for each in told) for field in fields(Given)))
        return {
            "here": _saved(here),
            "cluster": _saved(total),
            "told": len(told),
            "nodes": 1 + len(self._node.members()),
        }

    async def _look(self) -> None:
        members = {member.name for member in self._node.members()}
        self._told = {name: given for name, given in self._told.items() if name in members}
        silent = sorted(members - self._told.keys())
        names = iter(silent or list(islice(self._told, RENEWED_MAX)))
        until = asyncio.get_running_loop().time() + LOOK_S

        async def ask_some() -> None:
            for name in names:
                told = await self._ask(name, "/-/savings")
                given = Given(*(count(told.get(field.name)) for field in fields(Given))) if told else None
                before = self._told.pop(name, None)
                self._told[name] = given or before  # who does not answer now may only be busy
                if asyncio.get_running_loop().time() > until:
                    return

        await asyncio.gather(*(ask_some() for _ in range(AT_ONCE)))


def _saved(given: Given) -> dict[str, int]:
    """An object that is on its way from a registry has not reached its client, so that it may be less than nothing."""
    return {
        **asdict(given),
        "saved_bytes": max(0, given.bytes - given.upstream_bytes),
        "saved_pulls": given.pulls - given.upstream_pulls,
    }
