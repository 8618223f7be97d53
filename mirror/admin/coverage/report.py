"""Lists the running images of the whole cluster with their risks, and counts this node's for a metric.

    GET /-/api/running                    a row for each image and platform, and the totals
    GET /-/api/running?summary            the totals, and only the first rows
    GET /-/api/running?unused             also the images without a container that no node can serve
    GET /-/api/running?images=nginx,a:1   the named images instead, whether they run or not

The agents' own images are left out (`mirror.admin.coverage.agent_image`).

The list is built only when a client requests it. An idle agent checks just the images of its own containers, so that
work does not grow with the cluster.
"""

from __future__ import annotations

import asyncio
import shlex
import time
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final, TypeVar

from mirror.admin.coverage.risks import RESTORABLE, UNSERVABLE, describe
from mirror.admin.coverage.totals import NAMES_MAX, name_list, summarize
from mirror.core.oci import Digest, image_name, parse_image_name
from mirror.core.threads import in_thread_or_here
from mirror.core.ticks import to_tick
from mirror.p2p.cluster.images_in_use import PLATFORM
from mirror.p2p.cluster.index import JOBS
from mirror.p2p.cluster.keys import UseFlag, agent_image_key, content_key, tag_of
from mirror.p2p.cluster.rendezvous import by_weight

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
    from typing import NoReturn

    from starlette.datastructures import QueryParams

    from gossip import Member, Node
    from mirror.admin.coverage.assessment import Assessment, Assessor
    from mirror.p2p.cluster.images_in_use import ClusterUses
    from mirror.p2p.cluster.keys import Use

T = TypeVar("T")

READ_S_MAX: Final = 5.0
"""The time that one report may spend on reading manifests. The next report continues with the remaining images."""
AT_ONCE: Final = 8
"""The number of images that are assessed at a time."""
CPU_SHARE_MAX: Final = 0.1
"""The share of a core that repeated requests may take. A complete report is cached for as long as that requires."""
UNUSED_MAX: Final = 10_000
"""The maximum number of images without a container that are named. The count includes all."""
CANDIDATES_MAX: Final = 3
"""The number of nodes that are proposed for restoring an image."""
COUNT_INTERVAL_S: Final = 60.0
"""How often this node's own images are checked."""
IDLE_S: Final = 600.0
"""The time after the last request at which the memory for other nodes' images is freed."""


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
        self._requested_at = float("-inf")

    async def answer(self, query: QueryParams) -> dict[str, Any]:
        """Return a report (`mirror.admin.coverage.totals`). Raises `InvalidReferenceError` for a malformed name."""
        self._requested_at = time.monotonic()
        if "images" in query:
            return await self._build_named(list(dict.fromkeys(map(image_name, query["images"].split(",")))))
        async with self._lock:
            if time.monotonic() >= self._expires_at:
                began = time.thread_time()
                self._report = await self._build()
                keep_s = 0 if self._report["unchecked"] else (time.thread_time() - began) / CPU_SHARE_MAX
                self._expires_at = time.monotonic() + keep_s
                await self._count_here()  # so that the metric agrees with what the operator has just read
            report = self._report | ({"images": self._report["images"][:NAMES_MAX]} if "summary" in query else {})
            if "unused" in query:
                report["without_container"] = name_list(await self._unservable_unused(), UNUSED_MAX)
            return report

    async def holders(self, uses: Iterable[Use]) -> dict[Digest, set[str]]:
        """Return the nodes that have all of each image, for any platform on which it runs."""
        found, deadline = defaultdict[Digest, set[str]](set), _deadline()
        for use in uses:
            for platform in self._users([use]):
                found[use.digest] |= await self._assessor.holders(use, platform, deadline)
        return dict(found)

    async def run(self) -> NoReturn:
        """Keep the metric up to date, until cancelled."""
        while True:
            await asyncio.sleep(to_tick(COUNT_INTERVAL_S))
            async with self._lock:
                await self._count_here()
                if time.monotonic() > max(self._expires_at, self._requested_at) + IDLE_S:
                    self._report = {}
                    self._assessor.forget_except({use.digest for use in self._uses.here})

    async def _count_here(self) -> None:
        platform, deadline, count = self._node.me.attributes.get(PLATFORM, ""), _deadline(), 0
        uses = [use for use in self._uses.here if not self._is_agent(use)]
        doubtful = [use for use in uses if not await self._assessor.is_held(use, platform, deadline)]
        bypassed = await self._bypassed(use.image for use in doubtful)
        for use in doubtful:
            found = await self._assessor.assess(use.image, use.digest, platform, bypassed, deadline)
            count += found.risk in UNSERVABLE
            await asyncio.sleep(0)
        self._export(count)

    async def _build(self) -> dict[str, Any]:
        uses = self._uses.named()
        own = {use for use in uses if self._is_agent(use)}
        bypassed, deadline = await self._bypassed(use.image for use in uses), _deadline()

        async def assess(use: Use) -> list[dict[str, Any]]:
            rows = []
            for platform, users in self._users([use]).items():
                found = await self._assessor.assess(use.image, use.digest, platform, bypassed, deadline)
                rows.append(self._row(use.image, use.digest, platform, users, found))
            return rows

        rows = await _collect(assess, (use for use in uses if use not in own))
        return summarize(rows, (use.image for use in own), named=False, unreported=self._unreported())

    async def _build_named(self, names: Sequence[str]) -> dict[str, Any]:
        """Assess images that need not have a container, so that their platforms may be unknown.

        An image is assessed for the platforms on which it runs. If it does not run, those of the repository's other
        images apply, as for a rollback, or else all platforms of the cluster for which the image was built.
        """
        bypassed, deadline, own = await self._bypassed(names), _deadline(), []
        everywhere = {each.attributes.get(PLATFORM, "") for each in self._runtime_nodes() or [self._node.me]}

        async def assess(name: str) -> list[dict[str, Any]]:
            repository, reference = parse_image_name(name)
            related = [use for use in self._uses.named(str(repository)) if parse_image_name(use.image)[0] == repository]
            same = [use for use in related if use.image == name or use.digest == reference]
            if any(map(self._is_agent, same)):
                own.append(name)
                return []
            users = self._users(same)
            found = {
                platform: await self._assessor.assess(name, None, platform, bypassed, deadline)
                for platform in users or self._users(related) or everywhere
            }
            platforms = [each for each in found if each in users or found[each].suits_platform] or list(found)
            return [self._row(name, found[each].digest, each, users.get(each, ()), found[each]) for each in platforms]

        return summarize(await _collect(assess, names), own, named=True)

    async def _unservable_unused(self) -> list[str]:
        """Return the tags whose image no container uses and no node can serve, except those of earlier agents."""
        uses, names = self._uses.named(), []
        running = {each for use in uses for each in (use.image, use.digest)}
        own = {parse_image_name(use.image)[0] for use in uses if self._is_agent(use)}
        for repository, tag in filter(None, map(tag_of, self._node.groups())):
            name, digest = f"{repository}:{tag}", self._assessor.unservable_image(repository, tag)
            if digest and running.isdisjoint((name, digest)) and repository not in own:
                names.append(name)
            await asyncio.sleep(0)
        return names

    def _row(
        self, name: str, digest: Digest | None, platform: str, users: Collection[str], found: Assessment
    ) -> dict[str, Any]:
        repository = parse_image_name(name)[0]
        reason, remedy = describe(found.risk, repository.registry) if found.risk else (None, None)
        restore = command = None
        image = f"{repository}@{found.digest}" if found.digest else name
        if found.risk in RESTORABLE and (nodes := self._candidates(image, found.digest, platform, users)):
            restore = {"image": image, "nodes": nodes}
            command = shlex.join(["skvaller", "prefetch", image, "--nodes", nodes[0], "--wait", "--restore"])
        return {
            "name": name,
            "digest": digest and str(digest),
            "platform": platform,
            "size": found.size,
            "running_on": name_list(users),
            "holders": name_list(found.holders),
            "covered": found.covered,
            "resolves_to": found.digest and str(found.digest),
            "risk": found.risk,
            "reason": reason,
            "remedy": remedy,
            "command": command,
            "restore": restore,
        }

    def _candidates(self, image: str, digest: Digest | None, platform: str, users: Collection[str]) -> list[str]:
        """Return the nodes that should restore an image, best first.

        A node that runs the image keeps its layers longest, and one that has its manifest need not unpack it again. The
        hash spreads the images over the nodes.
        """
        if users:
            return by_weight(users, image.encode())[:CANDIDATES_MAX]
        nodes = [each.name for each in self._runtime_nodes() if each.attributes[PLATFORM] == platform]
        holders = {each.name for each in self._uses.advertisers(content_key(digest))} if digest else set()
        return sorted(by_weight(nodes, image.encode()), key=lambda name: name not in holders)[:CANDIDATES_MAX]

    def _runtime_nodes(self) -> list[Member]:
        members = (self._node.me, *self._node.members())
        return [each for each in members if PLATFORM in each.attributes and JOBS not in each.attributes]

    def _is_agent(self, use: Use) -> bool:
        key = agent_image_key(use.digest)
        return self._node.holds(key) or bool(self._node.holders(key, 1))

    async def _bypassed(self, names: Iterable[str]) -> set[str]:
        registries = {name.partition("/")[0] for name in names}
        return await in_thread_or_here(self._bypassing, registries) if registries else set()

    def _users(self, uses: Iterable[Use]) -> dict[str, set[str]]:
        """Return the names of the nodes that run any of these images, by platform."""
        by_platform = defaultdict(set)
        for use in uses:
            for member in self._uses.advertisers(use.key):
                by_platform[member.attributes.get(PLATFORM, "")].add(member.name)
        return by_platform

    def _unreported(self) -> list[str]:
        """Return the nodes whose containers are unknown. A job agent has none."""
        reporting = {member.name for member in self._uses.advertisers(UseFlag.TOLD.value)}
        members = (self._node.me, *self._node.members())
        return sorted(each.name for each in members if each.name not in reporting and JOBS not in each.attributes)


def _deadline() -> float:
    return asyncio.get_running_loop().time() + READ_S_MAX


async def _collect(assess: Callable[[T], Awaitable[list[dict[str, Any]]]], images: Iterable[T]) -> list[dict[str, Any]]:
    """Assess `AT_ONCE` images at a time, and return all their rows."""
    rows, remaining = [], iter(images)

    async def assess_some() -> None:
        for image in remaining:
            rows.extend(await assess(image))
            await asyncio.sleep(0)

    await asyncio.gather(*(assess_some() for _ in range(AT_ONCE)))
    return rows
