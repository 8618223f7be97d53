"""Lets an agent check itself, for the live page and `skvaller status`. It runs doctor checks that need no I/O.

`skvaller doctor` does more: it also checks files and other nodes' ports, and runs a test pull.
"""

import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from mirror.admin.coverage.totals import some_names
from mirror.admin.doctor.checks import (
    check_cpu,
    check_prefetching,
    check_settings,
    check_store,
    check_switches,
    check_tasks,
)
from mirror.admin.doctor.cluster_checks import (
    check_cut_off,
    check_encryption,
    check_members,
    check_outages,
    check_secret,
)
from mirror.admin.doctor.facts import NodeFacts, Probe, Runtime
from mirror.admin.doctor.findings import Finding, Level
from mirror.admin.doctor.storage import check_kept_layers
from mirror.p2p.cluster.outage_reports import FAILED_PULL_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

KEPT_S: Final = 2.0
"""How long the findings are cached. An open live page needs them every second, and they cover all members."""

START_S: Final = 5.0
"""The time after the agent's start during which a store that has not responded yet is not reported as a problem."""


class OwnProblems:
    """Finds and caches the agent's current problems.

    - `describe` returns the agent's state (`mirror.admin.api.routes.describe_node`).
    - `refused` returns the reasons for which the agent recently refused members.
    - `started_at` is the time of the agent's start, from `time.monotonic`.
    """

    def __init__(
        self, describe: Callable[[], Mapping[str, Any]], refused: Callable[[], Sequence[str]], started_at: float
    ) -> None:
        self._describe = describe
        self._refused = refused
        self._found: list[dict[str, str]] = []
        self._cached_until = 0.0
        self._started_at = started_at

    def look(self) -> list[dict[str, str]]:
        """Return the warnings and problems, worst first. Each has the fields of a `Finding`."""
        if time.monotonic() >= self._cached_until:
            agent = self._describe()
            if time.monotonic() - self._started_at < START_S:
                agent = {**agent, "store_answers": True}  # the store's first response may still be on its way
            findings = [each for each in find(agent, self._refused()) if each.level > Level.OK]
            self._found = [
                {
                    "check": each.check,
                    "level": each.level.name.lower(),
                    "what": each.what,
                    "why": each.why,
                    "remedy": each.remedy,
                }
                for each in sorted(findings, key=lambda each: -each.level)
            ]
            self._cached_until = time.monotonic() + KEPT_S
        return self._found


def find(agent: Mapping[str, Any], refused: Sequence[str]) -> Iterator[Finding]:
    """All findings about an agent. `refused` has the reasons for which it recently refused members."""
    # Zero the counters of what this agent refused or dropped, because they include events from long ago. Its current
    # refusals are reported from `refused` below.
    current = {**agent, "refused_connections": 0, "refused_peers": 0, "dropped_messages": {}}
    runtime = Runtime(Path(agent["containerd_socket"]))
    # The checks below need only the agent's report. The other facts would take I/O, and are left empty.
    facts = NodeFacts("", current, "", foreign=False, runtime=runtime, config=None, config_error="", certs_dir=Path(),
                  hosts=None, probe=Probe(None))  # fmt: skip
    yield from check_switches(agent["mirroring"])
    yield from check_settings(agent)
    yield from check_store(agent)
    yield from check_kept_layers(agent)
    yield from check_prefetching(agent)
    yield from check_tasks(agent)
    yield from check_cpu(agent)
    if agent["members"] or agent["alone"] or not agent["seeds"]:  # otherwise the agent is still joining
        yield from check_members(facts)
    yield from check_secret(facts)
    yield from check_encryption(facts)
    yield from check_outages(facts)
    yield from _check_failed_pulls(agent.get("failed_pulls_elsewhere", ()))
    yield from check_cut_off(facts)
    for reason in refused:
        yield Finding(
            "secret",
            Level.WARNING,
            f"The agent refuses a new member: {reason}.",
            "If it is one of your agents, it shares nothing with this cluster.",
            "Use the same secret_file and the same `cluster` setting on all nodes.",
        )


def _check_failed_pulls(nodes: Sequence[str]) -> Iterator[Finding]:
    """Name the other nodes with failed pulls, because `kubectl exec daemonset/skvaller` picks any node."""
    if nodes:
        yield Finding(
            "pulls",
            Level.WARNING,
            f"Pulls have failed on {some_names(nodes)} in the last {FAILED_PULL_S / 60:.0f} minutes.",
            "Neither the cluster nor the registry could serve an image there.",
            f"Run `skvaller top` on {nodes[0]} for the images and the reasons.",
        )
