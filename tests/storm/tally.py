"""Sums up the results of a storm's rounds."""

import statistics
from collections import defaultdict

from tests.storm.rounds import Round


class Tally:
    """Counts rounds. `failures` lists wrong bytes, and failed pulls that would have worked without the mirror."""

    def __init__(self, seed: str) -> None:
        self._seed = seed
        self._pulls = self._alone = self._saved = self._rounds = 0
        self._ended: list[str] = []
        self._extra_s: defaultdict[str, list[float]] = defaultdict(list)
        self.failures: list[str] = []

    def add(self, number: int, outcome: Round) -> None:
        """Count a round."""
        self._rounds += 1
        self._ended += [f"{node} had ended before round {number}:\n{log}" for node, log in outcome.ended.items()]
        self._alone += outcome.alone_s is not None
        for node, took in outcome.pulls.items():
            if node is None:
                continue
            self._pulls += 1
            if outcome.alone_s is None:
                self._saved += not isinstance(took, str)
            elif isinstance(took, str):
                self.failures.append(
                    f"round {number}, {' + '.join(outcome.faults)}: {node} did not get the image: {took}"
                )
            else:
                for fault in outcome.faults:
                    self._extra_s[fault].append(took - outcome.alone_s)
        self.failures += [
            f"round {number}, {' + '.join(outcome.faults)}: wrong bytes: {each}" for each in outcome.wrong
        ]

    def __str__(self) -> str:
        """Format the results as a table."""
        worst = max((max(extra) for extra in self._extra_s.values()), default=0.0)
        lines = [
            f"\nseed {self._seed}: {self._rounds} rounds, {self._pulls} pulls through the mirror",
            f"the pulls without it worked in {self._alone} rounds; in the others {self._saved} through it did",
            f"{'extra delay, in seconds':<26}{'pulls':>6}{'median':>8}{'worst':>7}",
            *(
                f"{fault:<26}{len(extra):>6}{statistics.median(extra):>8.1f}{max(extra):>7.1f}"
                for fault, extra in sorted(self._extra_s.items())
            ),
            f"worst extra delay: {worst:.1f} s; agents that ended by themselves: {len(self._ended)}",
            *self._ended,
            f"failed pulls that would have worked without the mirror, and wrong bytes: {len(self.failures)}",
            *self.failures,
        ]
        if self.failures:
            lines.append(f"again: python -m tests.storm --seed {self._seed} --first ROUND")
        return "\n".join(lines)
