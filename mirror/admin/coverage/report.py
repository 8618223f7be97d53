"""Lists the running images of the whole cluster with their risks, and counts this node's for a metric.

    GET /-/api/running           a row for each image and platform, and the totals
    GET /-/api/running?summary   the totals, and only the first rows

The list is built only when a client requests it. An idle agent checks just the images of its own containers, so that
work does not grow with the cluster.
"""

from __future__ import annotations

import asyncio
import shlex
import time
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

from mirror.admin.coverage.risks import Risk, describe
from mirror.core.oci import Digest, parse_image_name
from mirror.core.threads import in_thread_or_here
from mirror.core.ticks import to_tick
from mirror.p2p.cluster.images_in_use import PLATFORM
from mirror.p2p.cluster.index import JOBS
from mirror.p2p.cluster.keys import UseFlag
from mirror.p2p.cluster.rendezvous import by_weight

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable
    from typing import NoReturn

    from starlette.datastructures import QueryParams

    from gossip import Node
    from mirror.admin.coverage.assessment import Assessment, Assessor
    from mirror.p2p.cluster.images_in_use import ClusterUses
    from mirror.p2p.cluster.keys import Use

READ_S_MAX: Final = 5.0
"""The time that one report may spend on reading manifests. The next report continues with the remaining images."""
AT_ONCE: Final = 8
"""The number of images that are assessed at a time."""
CPU_SHARE_MAX: Final = 0.1
"""The share of a core that repeated requests may take. A complete report is cached for as long as that requires."""
NAMES_MAX: Final = 20
"""The maximum number of nodes that a list names, and of rows in a summary. The counts include all."""
COUNT_INTERVAL_S: Final = 60.0
"""How often this node's own images are checked."""
IDLE_S: Final = 600.0
"""The time after the last request at which the memory for other nodes' images is freed."""

UNSERVABLE: Final = frozenset({Risk.MISSING_LAYERS, Risk.TAG_MOVED, Risk.TAG_UNKNOWN, Risk.PUSH_LOST})
"""The risks that the operator did not choose with a setting."""
_ORDER: Final = [*Risk, None]


class CoverageReport:
    """Reports on the running images.

    - `bypassing` returns those of some registries for which the runtime does not ask the agent. It may block.
    - `export` is called with the number of this node's running images that no node can serve.
    """

    def __init__(
        self,
        node: Node,
        uses: ClusterUses,
        assessor: Assessor,
        *,
        bypassing: Callable[[Collection[str]], set[str]],
        export: Callable[[int], None],
    ) -> None:
        self._node = node
        self._uses = uses
        self._assessor = assessor
        self._bypassing = bypassing
        self._export = export
        self._lock = asyncio.Lock()
        self._report: dict[str, Any] = {}
        self._expires_at = float("-inf")

    async def answer(self, query: QueryParams) -> dict[str, Any]:
        """Return the report: the keys of `_totals`, and under `images` a `_row` for each image and platform."""
        async with self._lock:
            if time.monotonic() >= self._expires_at:
                began = time.thread_time()
                self._report = await self._build()
                keep_s = 0 if self._report["unchecked"] else (time.thread_time() - began) / CPU_SHARE_MAX
                self._expires_at = time.monotonic() + keep_s
                await self._count_here()  # so that the metric agrees with what the operator has just read
            return self._report | ({"images": self._report["images"][:NAMES_MAX]} if "summary" in query else {})

    async def holders(self, uses: Iterable[Use]) -> dict[Digest, set[str]]:
        """Return the nodes that have all of each image, for any platform on which it runs."""
        found, deadline = defaultdict[Digest, set[str]](set), _deadline()
        for use in uses:
            for platform in self._users(use):
                found[use.digest] |= await self._assessor.holders(use, platform, deadline)
        return dict(found)

    async def run(self) -> NoReturn:
        """Keep the metric up to date, until cancelled."""
        while True:
            await asyncio.sleep(to_tick(COUNT_INTERVAL_S))
            async with self._lock:
                await self._count_here()
                if time.monotonic() > self._expires_at + IDLE_S:
                    self._report = {}
                    self._assessor.forget_except({use.digest for use in self._uses.here})

    async def _count_here(self) -> None:
        platform, deadline, count = self._node.me.attributes.get(PLATFORM, ""), _deadline(), 0
        doubtful = [use for use in self._uses.here if not await self._assessor.is_held(use, platform, deadline)]
        bypassed = await self._bypassed(doubtful)
        for use in doubtful:
            count += (await self._assessor.assess(use, platform, bypassed, deadline)).risk in UNSERVABLE
            await asyncio.sleep(0)
        self._export(count)

    async def _build(self) -> dict[str, Any]:
        uses, rows = self._uses.named(), []
        bypassed, deadline, remaining = await self._bypassed(uses), _deadline(), iter(uses)

        async def assess_some() -> None:
            for use in remaining:
                for platform, users in self._users(use).items():
                    rows.append(
                        _row(use, platform, users, await self._assessor.assess(use, platform, bypassed, deadline))
                    )
                await asyncio.sleep(0)

        await asyncio.gather(*(assess_some() for _ in range(AT_ONCE)))
        rows.sort(key=lambda row: (_ORDER.index(row["risk"]), row["name"], row["digest"], row["platform"]))
        return _totals(rows, self._unreported()) | {"images": rows}

    async def _bypassed(self, uses: Collection[Use]) -> set[str]:
        registries = {use.image.partition("/")[0] for use in uses}
        return await in_thread_or_here(self._bypassing, registries) if registries else set()

    def _users(self, use: Use) -> dict[str, list[str]]:
        """Return the names of the nodes that run an image, by platform."""
        by_platform = defaultdict(list)
        for member in self._uses.advertisers(use.key):
            by_platform[member.attributes.get(PLATFORM, "")].append(member.name)
        return by_platform

    def _unreported(self) -> list[str]:
        """Return the nodes whose containers are unknown. A job agent has none."""
        reporting = {member.name for member in self._uses.advertisers(UseFlag.TOLD.value)}
        members = (self._node.me, *self._node.members())
        return sorted(each.name for each in members if each.name not in reporting and JOBS not in each.attributes)


def _deadline() -> float:
    return asyncio.get_running_loop().time() + READ_S_MAX


def _row(use: Use, platform: str, users: list[str], found: Assessment) -> dict[str, Any]:
    repository = parse_image_name(use.image)[0]
    reason, remedy = describe(found.risk, repository.registry) if found.risk else (None, None)
    command = None
    if found.risk in {Risk.MISSING_LAYERS, Risk.TAG_MOVED}:
        node = by_weight(users, use.key)[0]  # spreads the images of DaemonSets over the nodes
        command = shlex.join(["skvaller", "prefetch", f"{repository}@{found.digest}", "--nodes", node, "--wait"])
    return {
        "name": use.image,
        "digest": str(use.digest),
        "platform": platform,
        "size": found.size,
        "running_on": _nodes(users),
        "holders": _nodes(found.holders),
        "covered": found.covered,
        "resolves_to": found.digest and str(found.digest),
        "risk": found.risk,
        "reason": reason,
        "remedy": remedy,
        "command": command,
    }


def _nodes(names: Collection[str]) -> dict[str, Any]:
    return {"count": len(names), "names": sorted(names)[:NAMES_MAX]}


def _totals(rows: list[dict[str, Any]], unreported: list[str]) -> dict[str, Any]:
    """Count the images. One that runs on several platforms counts once, with its first and therefore worst row."""
    images = {(row["name"], row["digest"]): row for row in reversed(rows)}.values()
    risks = [row["risk"] for row in images]
    covered, unchecked = sum(row["covered"] for row in images), risks.count(Risk.UNCHECKED)
    summary = "no running images are known"
    if images:
        summary = f"{covered:,} of {len(images):,} running images can be pulled without their registry"
    if single := risks.count(Risk.SINGLE_HOLDER):
        summary += f", {single:,} of them from only one node"
    if unchecked:
        summary += f"; {unchecked:,} could not be checked yet"
    if unreported:
        summary += f"; the containers of {len(unreported):,} node{'s' * (len(unreported) > 1)} are unknown"
    return {
        "summary": summary,
        "total": len(images),
        "covered": covered,
        "unservable": sum(risk in UNSERVABLE for risk in risks),
        "unchecked": unchecked,
        "unreported_nodes": _nodes(unreported),
    }
