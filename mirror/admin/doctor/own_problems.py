"""Lets an agent check itself, for the live page and `skvaller status`: the doctor's checks that need no I/O.

`skvaller doctor` also checks files and other nodes' ports, and runs a test pull.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from mirror.admin.doctor.checks import check_cpu, check_prefetching, check_settings, check_store, check_switches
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

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

KEPT_S: Final = 2.0
"""How long the findings are cached. An open page polls every second, and there may be many members."""

START_S: Final = 5.0
"""For this long after the start, a store that has not answered yet is not reported."""


class OwnProblems:
    """The agent's current problems.

    `describe` returns the agent's state (`mirror.admin.api.routes.describe_node`), and `refused` the reasons for which
    it recently refused members. `started_at` is the agent's start (`time.monotonic`).
    """

    def __init__(
        self, describe: Callable[[], Mapping[str, Any]], refused: Callable[[], Sequence[str]], started_at: float
    ) -> None:
        self._describe = describe
        self._refused = refused
        self._found: list[dict[str, str]] = []
        self._good_until = 0.0
        self._started_at = started_at

    def look(self) -> list[dict[str, str]]:
        """The warnings and problems, worst first, each with `check`, `level`, `what`, `why` and `remedy`."""
        if time.monotonic() >= self._good_until:
            agent = self._describe()
            if time.monotonic() - self._started_at < START_S:
                agent = {**agent, "store_answers": True}  # its first answer may still be on its way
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
            self._good_until = time.monotonic() + KEPT_S
        return self._found


def find(agent: Mapping[str, Any], refused: Sequence[str]) -> Iterator[Finding]:
    """All findings about an agent. `refused` has the reasons for which it recently refused members."""
    # These counters include refusals from long ago. Current ones are reported below.
    now = {**agent, "refused_connections": 0, "refused_peers": 0, "dropped_messages": {}}
    runtime = Runtime(Path(agent["containerd_socket"]))
    facts = NodeFacts("", now, "", foreign=False, runtime=runtime, config=None, config_error="", certs_dir=Path(),
                  hosts=None, probe=Probe(None))  # fmt: skip
    yield from check_switches(agent["mirroring"])
    yield from check_settings(agent)
    yield from check_store(agent)
    yield from check_kept_layers(agent)
    yield from check_prefetching(agent)
    yield from check_cpu(agent)
    if agent["members"] or agent["alone"] or not agent["seeds"]:  # otherwise it is still joining
        yield from check_members(facts)
    yield from check_secret(facts)
    yield from check_encryption(facts)
    yield from check_outages(facts)
    yield from check_cut_off(facts)
    for reason in refused:
        yield Finding(
            "secret",
            Level.WARNING,
            f"The agent refuses a new member: {reason}.",
            "If it is one of your agents, it shares nothing with this cluster.",
            "Use the same secret_file and the same `cluster` setting on all nodes.",
        )
