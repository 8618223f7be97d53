"""Checks what gossip does not show: whether each node's runtime uses the mirror, and whether this node reaches it.

One request to a node's peer port shows both, because the node answers with its `mirror.admin.coverage.pull_tests`. Only
the outage check asks all nodes. Other reports ask this node, and the nodes that bypassed the mirror when last asked.
A node whose containerd is down says so in gossip, so every report knows of it.
"""

import asyncio
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

from mirror.admin.coverage.pull_tests import PullTestOutcome
from mirror.admin.coverage.risks import Risk
from mirror.admin.coverage.spare_copies import runtime_members
from mirror.admin.coverage.totals import is_servable, some_names
from mirror.p2p.cluster.outage_reports import nodes_without_runtime

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

    from gossip import Node
    from mirror.admin.coverage.pull_tests import PullTests

ROUTE: Final = "pull-tests"
ROUND_S_MAX: Final = 15.0
"""The time in which one report asks the nodes. It lets a test end, and leaves a command time for the rest."""
AT_ONCE: Final = 64
REGISTRIES_PER_REQUEST: Final = 24
"""With this many of the longest names, a request stays below the 8 kB that an agent accepts."""
USUAL_AGE_S_MAX: Final = 600.0
"""How long other reports than the outage check reuse a passed test. Each test leaves an error in the runtime's log."""
_BYPASSES: Final = frozenset({PullTestOutcome.BYPASSED, PullTestOutcome.STARTING})


@dataclass(slots=True)
class NodeFindings:
    """The nodes that did not pass. `bypassing` has them by registry, and `untested` ones have no runtime to ask.

    `starting` are those of the bypassing nodes whose runtime may be about to get its files.
    """

    bypassing: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    unchecked: set[str] = field(default_factory=set)
    untested: set[str] = field(default_factory=set)
    starting: set[str] = field(default_factory=set)

    def __bool__(self) -> bool:
        return bool(self.bypassing or self.unchecked or self.untested)

    def applied_to(self, row: dict[str, Any]) -> dict[str, Any]:
        """Return a report's row, which is no longer covered if a runtime bypasses the mirror or no holder answered."""
        if not is_servable(row):
            return row
        registry = registry_of(row)
        holders = row["holders"]
        if nodes := self.bypassing.get(registry):
            risk = Risk.BYPASSED
            reason = f"The runtime on {some_names(nodes)} does not use the mirror for {registry}."
        elif holders["names"] and self.unchecked.issuperset(holders["names"]):
            risk = Risk.UNCHECKED
            reason = "The nodes that have the image could not be checked."
        else:
            return row
        remedy = "Run `skvaller doctor` there, and follow its advice."
        no_copy: dict[str, Any] = {"copying": False, "cause": None, "command": None, "restore": None, "workloads": []}
        is_starting = bool(nodes and nodes <= self.starting)
        verdict = {"covered": False, "risk": risk, "reason": reason, "remedy": remedy, "starting": is_starting}
        return row | no_copy | verdict


class NodeChecks:
    """Asks the nodes. `ask` takes a member's name and a path, and returns the member's JSON, or {} if it sends none."""

    def __init__(self, node: Node, own: PullTests, ask: Callable[[str, str], Awaitable[Mapping[str, Any]]]) -> None:
        self._node = node
        self._own = own
        self._ask = ask
        self._bypassing: set[str] = set()

    async def of_all(self, registries: Collection[str], age_s_max: float) -> NodeFindings:
        """Check every node that runs containers. A test that has passed within `age_s_max` is not repeated."""
        names = [each.name for each in runtime_members(self._node)]
        found = await self._check(names, registries, age_s_max, waits=True)
        found.unchecked |= nodes_without_runtime(self._node)
        return found

    async def of_known(self, registries: Collection[str]) -> NodeFindings:
        """Return the runtimes that are down or bypass the mirror, as far as that is known without asking all nodes."""
        doubtful = {self._node.me.name, *self._bypassing}
        names = [each.name for each in runtime_members(self._node) if each.name in doubtful]
        found = await self._check(names, registries, USUAL_AGE_S_MAX, waits=False)
        return NodeFindings(found.bypassing, nodes_without_runtime(self._node), starting=found.starting)

    async def _check(
        self, names: Sequence[str], registries: Collection[str], age_s_max: float, *, waits: bool
    ) -> NodeFindings:
        found = NodeFindings(unchecked=set(names) if registries else set())
        remaining = iter(names if registries else ())

        async def check_some() -> None:
            for name in remaining:
                outcomes = await self._outcomes(name, sorted(registries), age_s_max)
                while waits and PullTestOutcome.RUNNING in outcomes.values():  # each answer has waited for a second
                    outcomes = await self._outcomes(name, sorted(registries), age_s_max)
                self._record(found, name, outcomes)

        with suppress(TimeoutError):
            async with asyncio.timeout(ROUND_S_MAX):
                await asyncio.gather(*(check_some() for _ in range(min(AT_ONCE, len(names)))))
        return found

    def _record(self, found: NodeFindings, name: str, outcomes: Mapping[str, object]) -> None:
        bypassed = [registry for registry, outcome in outcomes.items() if outcome in _BYPASSES]
        for registry in bypassed:
            found.bypassing[registry].add(name)
        if bypassed:
            self._bypassing.add(name)
        elif PullTestOutcome.RUNNING not in outcomes.values():
            self._bypassing.discard(name)
        if PullTestOutcome.STARTING in outcomes.values():
            found.starting.add(name)
        if PullTestOutcome.NO_RUNTIME in outcomes.values():
            found.untested.add(name)
        if all(each in {PullTestOutcome.PASSED, PullTestOutcome.NO_RUNTIME, *_BYPASSES} for each in outcomes.values()):
            found.unchecked.discard(name)

    async def _outcomes(self, name: str, registries: Sequence[str], age_s_max: float) -> Mapping[str, object]:
        if name == self._node.me.name:
            return await self._own.outcomes(registries, age_s_max)
        answer: dict[str, object] = {}
        for start in range(0, len(registries), REGISTRIES_PER_REQUEST):
            query = {"registries": ",".join(registries[start : start + REGISTRIES_PER_REQUEST]), "age_s": age_s_max}
            answer |= await self._ask(name, f"/-/{ROUTE}?{urlencode(query)}")
        return {each: str(answer.get(each)) for each in registries}


async def answer_member(own: PullTests, query: Mapping[str, str]) -> dict[str, Any]:
    """Answer another member's request for this node's tests."""
    registries = query.get("registries", "").split(",")[:REGISTRIES_PER_REQUEST]
    return await own.outcomes(list(filter(None, registries)), read_age(query.get("age_s", "")))


def read_age(text: str) -> float:
    """Parse the age up to which a passed test is reused. Anything but a number of seconds means 0."""
    try:
        return max(0.0, float(text or 0))
    except ValueError:
        return 0.0


def registry_of(row: Mapping[str, Any]) -> str:
    """Return the registry of a report's row."""
    return str(row["name"]).partition("/")[0]
