"""A *check* is one probe of a registry by the agent and one by the runtime. `Checks` decides when a new one is due.

The runtime counts every probe as a failed pull. So while the same failure keeps getting the same verdict, its check is
reused for as long as that has already lasted. An agent that is cut off reuses none: an outage could begin at any time.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from mirror.pull.outages.verdict import Outcome, Verdict
from mirror.pull.policy import TAG_MOMENT_S
from mirror.upstream.health import REGISTRIES_MAX

if TYPE_CHECKING:
    from mirror.core.errors import UnavailableError
    from mirror.pull.outages.probes import Probe
    from mirror.pull.outages.verdict import Result

REUSE_S_MAX: Final = 300.0
"""If an outage ends for the runtime and not for the agent, tags are out of date for up to this long."""


class Symptom(NamedTuple):
    """How a request failed, and whether it did at the `token` server."""

    outcome: Outcome
    token: bool


@dataclass(slots=True)
class Check:
    """Both probes. The `agent`'s ends in its failure, or in None. A check `is_needed` once a request has failed."""

    probe: Probe
    begun_at: float
    agent: asyncio.Task[UnavailableError | None]
    runtime: asyncio.Task[Result]
    is_needed: bool = False
    is_cancelled: bool = False
    pulled_directly: bool | None = None

    @property
    def agent_was_answered(self) -> bool:
        """Whether the registry has answered the agent by now."""
        return self.agent.done() and self.agent.result() is None


@dataclass(frozen=True, slots=True)
class Finding:
    """A `symptom` has had this `verdict` from the time `since` up to its latest `check`."""

    symptom: Symptom
    verdict: Verdict
    since: float
    check: Check

    @property
    def expires_at(self) -> float:
        """When the next check is due."""
        begun_at = self.check.begun_at
        return begun_at + min(max(begun_at - self.since, TAG_MOMENT_S), REUSE_S_MAX)


class Checks:
    """The latest check and finding of each registry."""

    def __init__(self) -> None:
        self._latest: dict[str, Check] = {}
        self.findings: dict[str, Finding] = {}

    def add(self, registry: str, check: Check) -> None:
        """A check has begun."""
        self._latest.pop(registry, None)
        self._latest[registry] = check
        if len(self._latest) > REGISTRIES_MAX:
            del self._latest[next(iter(self._latest))]

    def reusable(self, registry: str, symptom: Symptom) -> Check | None:
        """The check that still applies to a failure, if any."""
        now = asyncio.get_running_loop().time()
        if (finding := self.findings.get(registry)) and finding.symptom == symptom and now < finding.expires_at:
            return finding.check
        latest = self._latest.get(registry)
        # If the registry has answered that probe, the agent may have been cut off since.
        return latest if latest and now - latest.begun_at < TAG_MOMENT_S and not latest.agent_was_answered else None

    def conclude(self, registry: str, symptom: Symptom, verdict: Verdict, check: Check) -> None:
        """Remember the verdict for a failure."""
        if verdict is Verdict.RETRY:
            return
        old = self.findings.pop(registry, None)
        if verdict is Verdict.OUTAGE or symptom.token:
            since = old.since if old and (old.symptom, old.verdict) == (symptom, verdict) else check.begun_at
            self.findings[registry] = Finding(symptom, verdict, since, check)
            if len(self.findings) > REGISTRIES_MAX:
                del self.findings[next(iter(self.findings))]

    def end_outage(self, registry: str) -> None:
        """The registry works, so its next failure needs a new check."""
        self._latest.pop(registry, None)
        if (finding := self.findings.get(registry)) and finding.verdict is Verdict.OUTAGE:
            del self.findings[registry]

    def cancel(self, registry: str, check: Check) -> None:
        """Stop a check that no request needs."""
        check.is_cancelled = True
        check.agent.cancel()
        check.runtime.cancel()
        if self._latest.get(registry) is check:
            del self._latest[registry]
