"""Runs the random scenario of one seed, and shrinks it if it violates an invariant."""

import re
import traceback
from dataclasses import dataclass, replace
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from tests.simulation.released import Released
from tests.simulation.scenario import draw
from tests.simulation.stage import Stage

if TYPE_CHECKING:
    from pathlib import Path

    from tests.simulation.scenario import Scenario

PRINTED_MAX: Final = 5
"""The most violations printed for one scenario."""


@dataclass(frozen=True, slots=True)
class Failure:
    """A shrunk scenario that violates an invariant, and the violations."""

    scenario: Scenario
    wrong: list[str]

    def __str__(self) -> str:
        seed = self.scenario.seed
        more = [f"... and {len(self.wrong) - PRINTED_MAX} more"] if len(self.wrong) > PRINTED_MAX else []
        return "\n".join(
            [
                f"seed {seed} breaks a law; repeat it with: python -m tests.simulation --first {seed} --seeds 1",
                *self.wrong[:PRINTED_MAX],
                *more,
                f"The same happens with {self.scenario}\n",
            ]
        )


def play(seed: int, released: Path) -> Failure | None:
    """Run the scenario of a seed. `released` is the directory with the unpacked last release."""
    scenario = draw(seed)
    wrong = _broken(scenario, released)
    return _shrink(scenario, wrong, released) if wrong else None


def _shrink(scenario: Scenario, wrong: list[str], released: Path) -> Failure:
    """Remove steps, first in blocks and then singly, and then members, while the same invariant still fails."""
    failure = Failure(scenario, wrong)

    def try_with(**less: Any) -> bool:
        nonlocal failure
        smaller = replace(failure.scenario, **less)
        still = [each for each in _broken(smaller, released) if _law(each) == _law(wrong[0])]
        if still:
            failure = Failure(smaller, still)
        return bool(still)

    some = len(scenario.steps)
    while some:
        start = 0
        while start < len(steps := failure.scenario.steps):
            if not try_with(steps=steps[:start] + steps[start + some :]):
                start += some
        some //= 2
    for gone in scenario.keys:
        try_with(keys={name: keys for name, keys in failure.scenario.keys.items() if name != gone})
    return failure


def _law(wrong: str) -> str:
    """Return the kind of a violation, which is its text without names and numbers."""
    return re.sub(r"\w*\d+", "", wrong)


def _broken(scenario: Scenario, released: Path) -> list[str]:
    try:
        return Stage(scenario, _load(released)).play()
    except Exception:  # noqa: BLE001 - an exception is a violation too
        return [traceback.format_exc()]


_load = cache(Released)
