"""The result of a check: how serious it is, what was found, why it matters and what to do."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum


class Level(IntEnum):
    """How serious a finding is. The highest level is the command's exit code; `UNKNOWN` and `HINT` count as 0."""

    OK = 0
    """The check passed."""
    WARNING = 1
    """Pulls go through the mirror, but something limits its benefit or needs attention."""
    PROBLEM = 2
    """Pulls do not go through the mirror, or this node shares nothing."""
    UNKNOWN = -1
    """The check could not be made from here."""
    HINT = -2
    """Nothing is wrong, but pulls could be faster."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of the check named `check`: `what` was found, `why` it matters, and the `remedy`."""

    check: str
    level: Level
    what: str
    why: str = ""
    remedy: str = ""
