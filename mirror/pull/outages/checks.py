"""A *check* is one probe of a registry by the agent and one by the runtime.

The runtime counts every probe as a failed pull, so pulls share checks. While an outage shows the same symptom, its
check is reused for as long as the outage has already lasted. An agent that is cut off reuses none, because an outage
could begin at any time.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.pull.outages.verdict import Outcome
from mirror.pull.policy import TAG_MOMENT_S

if TYPE_CHECKING:
    import asyncio

    from mirror.core.errors import UnavailableError
    from mirror.pull.outages.probes import Probe
    from mirror.pull.outages.verdict import Result

    Symptom = tuple[Outcome, bool]
    """How a request failed, and whether it did so at the token server."""

REUSE_S_MAX: Final = 300.0
"""If an outage ends for the runtime and not for the agent, tags are out of date for up to this long."""


@dataclass(slots=True)
class Check:
    """Both probes. The `agent`'s ends in its failure, or in None. The `symptom` has lasted `since` that time."""

    probe: Probe
    begun_at: float
    agent: asyncio.Task[UnavailableError | None]
    runtime: asyncio.Task[Result]
    since: float
    symptom: Symptom | None = None
    is_followed_up: bool = False
    pulled_directly: bool | None = None

    def applies(self, symptom: Symptom, now: float) -> bool:
        """Whether a pull that has this symptom needs no new check."""
        age_s = now - self.begun_at
        if symptom == self.symptom and age_s < min(max(self.begun_at - self.since, TAG_MOMENT_S), REUSE_S_MAX):
            return True
        # After an answer the agent may have been cut off. And a probe's error says nothing about a later silence.
        if self.agent.done() and (self.agent.result() is None or symptom[0] is Outcome.TIMEOUT):
            return False
        return age_s < TAG_MOMENT_S or not self.runtime.done()
