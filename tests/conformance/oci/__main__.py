"""Runs the OCI distribution specification's conformance suite against agents: `python -m tests.conformance.oci`.

A mirror is read-only, so the suite is told which objects exist (`OCI_RO_DATA_*`), and pulls and lists them. It runs
against agents that have everything in an image layout or a real containerd, against agents with an empty store that
fetch from the registry or from peers, and again after the registry has stopped.

Each run happens twice: with the registry in the path, as podman sends it, and in `ns`, as containerd does (see
`naming`). The bytes served in each run must have come from the expected sources. In this mode the suite checks
statuses, headers and lists, while `test_registry` checks the bytes. Finally the whole suite runs against
`skvaller.internal` (see `pushing`).

The suite, the registry and containerd are Go programs from the module proxy, built once and kept in the user's cache
directory. This needs root and the lab's tools.
"""

import asyncio
import os
import re
import sys
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

from mirror.core.oci import SMALL_BYTES_MAX, Repository
from tests.conformance.oci import pushing
from tests.conformance.oci.naming import LOOPBACK, REGISTRY
from tests.conformance.oci.published import Published, published
from tests.conformance.oci.suite import build_suite, read_outcomes
from tests.integration.agents import CLIENT_PORT, ROOT, ROUTER_PORT, Agent, tag_pages
from tests.lab import Lab, fetch_containerd, olareg
from tests.lab.cache import FetchError
from tests.lab.lab import FIRST_PORT
from tests.lab.process import within
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tests.lab import Node

REPOSITORY: Final = Repository.parse("registry.test", "lib/app")
TAGS: Final = ("v1", "v2", "v3", "v4")
SPREAD_TIMEOUT_S: Final = 20.0
SUITE_TIMEOUT_S: Final = 120.0

NAMING: Final = (sys.executable, "-m", "tests.conformance.oci.naming", REPOSITORY.registry)
FORMS: Final[Mapping[str, tuple[tuple[str, ...], str]]] = {
    "by path": ((), str(REPOSITORY)),
    "with ns": (NAMING, REPOSITORY.name),
}
"""The two ways to name the registry, each with the suite's command prefix and the repository to test."""

UNKNOWN_WITHOUT_A_REGISTRY: Final = frozenset(
    {"empty/referrers", "missing-manifest/by-digest", "missing-manifest/by-tag"}
)
"""These tests request objects that do not exist. Without the registry an agent cannot know that, and returns 503."""
UNKNOWN_TO_AN_EMPTY_STORE: Final = frozenset({"read-only/referrers"})
"""Without the registry, an agent lists referrers only from its own store."""

_SERVED = re.compile(r'^skvaller_content_bytes_total\{face="client",.*source="(\w+)"\} (\S+)$', re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Run:
    """One run of the suite: the agent, the sources that it may serve from, and the tests that are expected to fail."""

    title: str
    agent: Agent
    sources: frozenset[str]
    failing: frozenset[str] = frozenset()


async def main() -> int:
    """Build the programs, run the suite and print the results. Return 0 if nothing failed."""
    try:
        program = build_suite()
        registry = olareg.build()
        containerd = fetch_containerd.fetch(fetch_containerd.NEWEST)
    except FetchError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    os.environ["PATH"] = f"{containerd}{os.pathsep}{os.environ['PATH']}"
    sys.stdout.write(f"containerd {fetch_containerd.version()}\n")
    things, tagged = published()
    async with AsyncExitStack() as stack:
        work = Path(stack.enter_context(TemporaryDirectory()))
        lab = await stack.enter_async_context(Lab.open())
        upstream = await stack.enter_async_context(AsyncExitStack())
        url = await upstream.enter_async_context(olareg.running(registry, lab.gateway, FIRST_PORT, work / "olareg.log"))
        tags = dict.fromkeys(TAGS, things.manifests[tagged])
        named = {str(digest): manifest for digest, manifest in things.manifests.items()}
        await olareg.push(f"{url}/v2/{REPOSITORY.name}", things.blobs, named | tags)
        suite = Suite(program, things, work)
        agents = await _start_agents(lab, url)
        passed = await _all_pass(suite, agents, url, upstream)
    sys.stdout.write("left out of each run, as a mirror takes no pushes and deletes nothing:\n")
    sys.stdout.writelines(f"  {name} (x{number})\n" for name, number in suite.left_out.items())
    return 0 if await pushing.passes() and passed else 1


@dataclass(frozen=True, slots=True)
class Agents:
    """The four agents. A layout with a size limit of 0 stays empty, and so does a containerd that pulls nothing."""

    layout: Agent
    empty_layout: Agent
    containerd: Agent
    empty_containerd: Agent


async def _start_agents(lab: Lab, url: str) -> Agents:
    nodes = [*await lab.add_machines(2), *await lab.add_nodes(2)]
    seeds = f"{nodes[0].address}:{ROUTER_PORT}"
    agents = []
    for node, layout_bytes_max in zip(nodes, (10**9, 0, None, None), strict=True):
        extra = ["--registries", f"{REPOSITORY.registry}={url}"]
        if layout_bytes_max is not None:
            extra += ["--store", "oci-layout", "--layout-dir", str(node.directory / "layout")]
            extra += ["--layout-bytes-max", str(layout_bytes_max)]
        agents.append(Agent(node, seeds, (), extra))
    await asyncio.gather(*(agent.start() for agent in agents))

    async def met() -> bool:
        return {await agent.metric("skvaller_gossip_members_normal") for agent in agents} == {len(agents) - 1}

    await until(met, SPREAD_TIMEOUT_S)
    return Agents(*agents)


async def _all_pass(suite: Suite, agents: Agents, url: str, upstream: AsyncExitStack) -> bool:
    # A finished transfer is kept for some seconds, and may serve the next request on this node or from a peer.
    from_registry = frozenset({"upstream", "in_flight", "peer_in_flight"})
    from_store, from_peers = frozenset({"store"}), frozenset({"peer", "in_flight"})
    passed = [
        await suite.passes(run)
        for run in (
            Run("empty containerd, from the registry", agents.empty_containerd, from_registry),
            Run("layout that keeps what passes", agents.layout, from_registry | from_store),
        )
    ]
    passed.append(await _pages_follow(agents.layout.node))
    await _pull_all(agents.containerd.node, url, suite.things)
    await _known_everywhere(agents, suite.things)
    runs = (
        Run("layout that has all", agents.layout, from_store),
        Run("containerd that has all", agents.containerd, from_store),
        Run("empty layout, from peers", agents.empty_layout, from_peers),
        Run("empty containerd, from peers", agents.empty_containerd, from_peers),
    )
    passed += [await suite.passes(run) for run in runs]
    await upstream.aclose()
    for run in runs:
        unknown = UNKNOWN_WITHOUT_A_REGISTRY | (UNKNOWN_TO_AN_EMPTY_STORE if run.sources == from_peers else set())
        away = replace(run, title=f"{run.title}, without the registry", failing=unknown)
        passed.append(await suite.passes(away))
    return all(passed)


async def _pages_follow(node: Node) -> bool:
    """Return whether paging through the tags works through the agent. The suite itself does not follow `Link`
    headers.
    """
    listings = [
        await tag_pages(node, f"/v2/{first}")
        for first in (f"{REPOSITORY}/tags/list?n=3", f"{REPOSITORY.name}/tags/list?n=3&ns={REPOSITORY.registry}")
    ]
    sys.stdout.write(f"tags in pages of three, by path and with ns: {listings}\n")
    return listings == [([[*TAGS[:3]], [*TAGS[3:]]], False)] * 2


async def _pull_all(node: Node, url: str, things: Published) -> None:
    """Make a containerd fetch everything, without unpacking it."""
    node.add_registry(REPOSITORY.registry, url)
    for name in (*(f":{tag}" for tag in TAGS), *(f"@{digest}" for digest in things.manifests)):
        options = ("--all-platforms", "--hosts-dir", str(node.certs_d))
        await node.ctr("content", "fetch", *options, f"{REPOSITORY}{name}")
    assert node.content() == {*things.manifests, *things.blobs}


async def _known_everywhere(agents: Agents, things: Published) -> None:
    """Wait until all agents know that two nodes have everything."""
    pairs = 2 * (len(things.manifests) + len(things.blobs) + len(TAGS))

    async def known() -> bool:
        every = (agents.layout, agents.empty_layout, agents.containerd, agents.empty_containerd)
        views = [await agent.ask("members") for agent in every]
        return min(sum(each["objects"] for each in view) for view in views) >= pairs

    await until(known, SPREAD_TIMEOUT_S)


@dataclass(frozen=True, slots=True)
class Suite:
    """The suite's program, the published objects, and a directory for its reports. `left_out` counts disabled tests."""

    program: Path
    things: Published
    work: Path
    left_out: dict[str, int] = field(default_factory=dict)

    async def passes(self, run: Run) -> bool:
        """Run the suite in both `FORMS` and print the results. Return whether they were as expected."""
        return all([await self._passes(run, form) for form in FORMS])

    async def _passes(self, run: Run, form: str) -> bool:
        before = await _served_bytes(run.agent)
        report = await self._report(run.agent, form)
        served = await _served_bytes(run.agent) - before
        sources = set(served - self._from_anywhere())
        outcomes = read_outcomes(report)
        total = Counter(outcome for _, outcome in outcomes.elements())
        counts = ", ".join(f"{number} {outcome}" for outcome, number in sorted(total.items()))
        amounts = ", ".join(f"{number:,} from {source}" for source, number in sorted(served.items()))
        sys.stdout.write(f"{run.title}, {form}: {counts}; bytes: {amounts}\n")
        for (name, outcome), number in outcomes.items():
            if outcome == "Disabled":
                self.left_out[name] = number
            elif outcome != "Pass":
                reason = ", expected while the registry is down" if name in run.failing else ""
                sys.stdout.write(f"  {outcome}{reason}: {name} (x{number})\n")
        sys.stdout.flush()
        failed = {name for name, outcome in outcomes if outcome not in {"Pass", "Disabled"}}
        passed = failed == run.failing and bool(outcomes) and bool(sources) and sources <= run.sources
        if not passed:
            sys.stdout.write(report)
        return passed

    def _from_anywhere(self) -> Counter[str]:
        """Return the bytes that need no holder. Every agent knows the empty config, and coordinators pass on tiny
        blobs.
        """
        blobs = self.things.blobs.values()
        return Counter(
            store=sum(len(data) for data in blobs if data == b"{}"),
            peer=sum(len(data) for data in blobs if len(data) <= SMALL_BYTES_MAX),
        )

    async def _report(self, agent: Agent, form: str) -> str:
        runner, repository = FORMS[form]
        process = await asyncio.create_subprocess_exec(
            *within(agent.node.namespace),
            *runner,
            self.program,
            env=os.environ | {"PYTHONPATH": str(ROOT)} | self._configuration(repository),
            cwd=self.work,  # its reports go there, and it finds no stray configuration file
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )
        try:
            async with asyncio.timeout(SUITE_TIMEOUT_S):
                output, _ = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
        # The exit code is useless: without pushes the suite crashes while writing its other reports, after this one.
        return output.decode()

    def _configuration(self, repository: str) -> dict[str, str]:
        switched_off = ("PUSH", "BLOBS_DELETE", "MANIFESTS_DELETE", "TAGS_DELETE", "BLOBS_MOUNT_ANONYMOUS")
        return {
            REGISTRY: f"{LOOPBACK}:{CLIENT_PORT}",
            "OCI_TLS": "disabled",
            "OCI_REPO1": repository,
            # Not for manifests, where the suite checks this header only in responses for objects that it pushed itself.
            "OCI_API_BLOBS_DIGEST_HEADER": "true",
            **{f"OCI_API_{name}": "false" for name in switched_off},
            "OCI_RO_DATA_TAGS": " ".join(TAGS),
            "OCI_RO_DATA_MANIFESTS": " ".join(str(digest) for digest in self.things.manifests),
            "OCI_RO_DATA_BLOBS": " ".join(str(digest) for digest in self.things.blobs),
            "OCI_RO_DATA_REFERRERS": " ".join(str(digest) for digest in self.things.subjects),
        }


async def _served_bytes(agent: Agent) -> Counter[str]:
    """Return how many bytes an agent has served to its clients, by source."""
    served = Counter[str]()
    for source, value in _SERVED.findall(await agent.fetch("metrics") or ""):
        served[source] += int(float(value))
    return served


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
