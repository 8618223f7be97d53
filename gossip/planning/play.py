"""Starts a run of a scenario, with real replicas or, for a large cluster, with the reduced model."""

from typing import TYPE_CHECKING, Protocol

from gossip.planning.full import FullRun
from gossip.planning.reduced import ReducedRun

if TYPE_CHECKING:
    from collections.abc import Iterator

    from gossip.planning.report import Report
    from gossip.planning.scenario import Scenario


class Run(Protocol):
    """A running scenario."""

    def steps(self) -> Iterator[float]:
        """Run the scenario. Yield 0 after the setup, then the simulated seconds after each step. Call it only once."""

    def report(self) -> Report:
        """Return the results so far."""


def begin(scenario: Scenario) -> Run:
    """Create a run of a scenario. Nothing is simulated before its first step."""
    return FullRun(scenario) if scenario.full else ReducedRun(scenario)
