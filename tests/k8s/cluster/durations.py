"""How many seconds each of these tests takes, so that the longest can start first."""

import json
from pathlib import Path
from typing import Final

FILE: Final = Path(__file__).with_suffix(".json")


def read_durations() -> dict[str, int]:
    """The durations by the tests' names."""
    return json.loads(FILE.read_text())


def write_durations(seconds: dict[str, float]) -> None:
    """Store the durations of a whole run if tests were added or removed. Otherwise the order is good enough."""
    if seconds.keys() != read_durations().keys():
        FILE.write_text(json.dumps({name: round(seconds[name]) for name in sorted(seconds)}, indent=2) + "\n")
