"""Decides which extra copies of a lasting node (`mirror.push.lasting`) give up their space to the running task."""

import math
from contextvars import ContextVar
from typing import Final, NamedTuple


class Rank(NamedTuple):
    """How much a lasting node wants an image. With `is_first`, it cannot leave a needed one to another lasting node."""

    is_needed: bool
    is_first: bool = False
    urgency: float = -math.inf
    version: int = 0


PUSH = Rank(True, True, math.inf)
"""The claim of a push."""
REPAIR = Rank(True)
"""The claim of a repair or a move. In a shrinking cluster, old builds must not displace needed ones."""
CLAIM: Final[ContextVar[Rank]] = ContextVar("claim", default=PUSH)
"""The running task may take the space of the extra copies below this rank."""
