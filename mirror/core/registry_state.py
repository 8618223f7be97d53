"""The states that a registry can have, as seen from this node. They are defined here because metrics use them too."""

from dataclasses import dataclass
from enum import Enum


class RegistryState(Enum):
    """Whether this node can pull from a registry. `mirror.pull.outages` decides that."""

    UP = "up"
    RATE_LIMITED = "rate_limited"
    DOWN = "down"
    CUT_OFF = "cut_off"
    """The runtime reaches the registry, and the agent does not."""


@dataclass(frozen=True, slots=True)
class Status:
    """A registry's `state`, for how many seconds it has lasted, and the latest failure ("" while it is up)."""

    state: RegistryState
    lasted_s: float
    reason: str
