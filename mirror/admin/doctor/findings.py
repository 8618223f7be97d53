"""The result of a check: how serious it is, what was found, why it matters and what to do."""

from dataclasses import dataclass
from enum import IntEnum


class Level(IntEnum):
    """How serious a finding is. The highest level is the command's exit code; `UNKNOWN` and `HINT` count as 0."""

    OK = 0
    """The check passed."""
    WARNING = 1
    """Something limits the mirror's benefit or needs attention. For example, one registry bypasses the mirror."""
    PROBLEM = 2
    """Something is broken: for example, pulls bypass the mirror, nothing is shared, or a pushed image is lost."""
    UNKNOWN = -1
    """The check could not be made from here."""
    HINT = -2
    """Nothing is wrong, but the operator may want to know or improve something."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    `check` is the name of the check, `what` says what was found, `why` says why it matters, and `remedy` says what to
    do.
    """

    check: str
    level: Level
    what: str
    why: str = ""
    remedy: str = ""
