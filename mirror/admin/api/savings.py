"""Reports the bytes and pulls that did not come from a registry, for this node and for the whole cluster.

    GET /-/api/savings   this node's totals, and the sum over all nodes that have reported theirs
    GET /-/savings       on the peer port: this node's totals

Each agent counts from its own start. The totals are not gossiped, so this agent has to ask the other members for them.
One round of such requests is a *poll*. A poll runs only when a client requests the sum.

Asking all members each time would be expensive in a large cluster, so their reports are cached:

- If some members have never been asked, the poll asks only those.
- Otherwise, the poll refreshes the `RENEWED_MAX` reports that were requested longest ago.

Figures by source count a layer under the source at which it started. The savings count the bytes that the registry
really sent.
"""

import asyncio
from dataclasses import asdict, dataclass, fields
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from mirror.admin.api.member_questions import AT_ONCE, count

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.datastructures import QueryParams

    from gossip import Node
    from mirror.admin.api.handler import Answer
    from mirror.core.observability.metrics import Metrics

POLL_S_MAX: Final = 2.0
"""The time after which a poll starts no more requests. The remaining members are asked in a later poll."""
RENEWED_MAX: Final = 64
"""The maximum number of reports that one poll refreshes."""
POLL_INTERVAL_S_MIN: Final = 2.0
"""The minimum time between polls. A request within this time gets the cached reports."""


@dataclass(frozen=True, slots=True)
class Served:
    """What an agent has served to its clients, and what it needed registries for.

    - `bytes` and `pulls` count what was served from any source, except by the cluster for pulls that failed.
    - `upstream_bytes` counts what was downloaded from registries, whether it was served once, often or not at all.
    - `upstream_pulls` counts the image manifests that were downloaded from registries.
    """

    bytes: int = 0
    upstream_bytes: int = 0
    pulls: int = 0
    upstream_pulls: int = 0


def served_here(metrics: Metrics) -> Served:
    """This agent's totals since it started. An image that was prefetched and then pulled counts once."""
    totals = metrics.totals()
    return Served(totals.served_bytes, totals.upstream_bytes, totals.pulls, totals.upstream_pulls)


def answer_served(metrics: Metrics) -> Answer:
    """The handler through which other members get this agent's totals."""

    async def answer(_: QueryParams) -> object:
        return asdict(served_here(metrics))

    return answer


class Savings:
    """Adds up the members' totals. `ask` is `mirror.admin.api.member_questions.MemberClient.ask`."""

    def __init__(self, node: Node, metrics: Metrics, ask: Callable[[str, str], Awaitable[dict[str, Any]]]) -> None:
        self._node = node
        self._metrics = metrics
        self._ask = ask
        self._reports: dict[str, Served | None] = {}
        """The last report of each member, least recently asked first. None if it has never responded."""
        self._lock = asyncio.Lock()
        self._next_at = float("-inf")

    async def answer(self, _: QueryParams) -> object:
        """Return the totals of this node (`here`) and of the `cluster`.

        `nodes` is the number of nodes, and `told` is the number of nodes whose totals are included.
        """
        async with self._lock:
            clock = asyncio.get_running_loop().time
            if clock() >= self._next_at:
                await self._poll()
                self._next_at = clock() + POLL_INTERVAL_S_MIN
        here = served_here(self._metrics)
        reported = [here, *(each for each in self._reports.values() if each)]
        total = Served(*(sum(getattr(each, field.name) for each in reported) for field in fields(Served)))
        return {
            "here": _saved(here),
            "cluster": _saved(total),
            "told": len(reported),
            "nodes": 1 + len(self._node.members()),
        }

    async def _poll(self) -> None:
        members = {member.name for member in self._node.members()}
        self._reports = {name: totals for name, totals in self._reports.items() if name in members}
        unasked = sorted(members - self._reports.keys())
        names = iter(unasked or list(islice(self._reports, RENEWED_MAX)))
        until = asyncio.get_running_loop().time() + POLL_S_MAX

        # All workers take names from the one iterator, so each member is asked once.
        async def ask_some() -> None:
            for name in names:
                reported = await self._ask(name, "/-/savings")
                totals = Served(*(count(reported.get(field.name)) for field in fields(Served))) if reported else None
                before = self._reports.pop(name, None)
                self._reports[name] = totals or before  # keep the old report, because the member may only be busy
                if asyncio.get_running_loop().time() > until:
                    return

        await asyncio.gather(*(ask_some() for _ in range(AT_ONCE)))


def _saved(totals: Served) -> dict[str, int]:
    """Return the totals as JSON, together with the saved bytes and pulls.

    Objects can be downloaded before they are served, so the savings are clamped at zero.
    """
    return {
        **asdict(totals),
        "saved_bytes": max(0, totals.bytes - totals.upstream_bytes),
        "saved_pulls": max(0, totals.pulls - totals.upstream_pulls),
    }
