"""Answers downloaders that ask whether this node uploads too slowly. The rules are in `mirror.p2p.peers.health`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from mirror.core.cpu import CpuWatch
from mirror.p2p.coordination.messages import Seen
from mirror.p2p.peers.health import Health

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.p2p.coordination.messages import Look

AHEAD_BYTES_MAX: Final = 2**62
"""The largest `Seen.ahead`. It stands for a complete blob, because a message cannot carry infinity."""
LAG_SHARE: Final = 0.3
"""The estimated delay of one request in this agent's event loop, as a fraction of `Health.allowance_s`.

With 1 % of a core, the allowance is at its maximum of 10 s, and the measured delay was 3 s.
"""


class Pace:
    """Answers downloaders' `Look` questions, and says whether this node is slow or overloaded.

    `ahead` takes an object's name (`mirror.p2p.cluster.keys.object_name`) and a position in the object. It returns how
    many bytes this node has beyond that position, or infinity if the object is complete.
    """

    def __init__(
        self, ahead: Callable[[str, int], float], clock: Callable[[], float], health: Health | None = None
    ) -> None:
        self._ahead = ahead
        self._clock = clock
        self.health = health or Health()
        self.cpu = CpuWatch()
        self.count_downloaders: Callable[[], int] = int  # `int()` returns 0
        """Returns how many members are downloading from this node. The peer listener sets it when it is created."""

    @property
    def bytes_s(self) -> float:
        """The average rate of this node's recent downloads, in bytes per second."""
        return self.health.pace

    def note(self, rate: float) -> None:
        """Add a download's rate to the average `bytes_s`."""
        self.health.measured(rate)

    def is_slow(self) -> bool:
        """Whether downloaders should try other nodes first: this node recently proved slow, or is short of CPU."""
        return self.health.is_slow_itself(self._clock()) or self.cpu.is_short

    def lag_s(self) -> float:
        """Estimate how long a request and its response wait for this agent's event loop. It is 3 s at most."""
        return LAG_SHARE * self.health.allowance_s(self._clock())

    def answer(self, look: Look) -> Seen:
        """Answer a downloader's question."""
        ahead = int(max(0, min(self._ahead(look.object, look.position), AHEAD_BYTES_MAX)))
        registry_rate = self.health.rates.last_registry_rate(look.object.partition(" ")[0])
        return Seen(self.too_slow(look), ahead, self.count_downloaders(), registry_rate, self.cpu.is_short)

    def too_slow(self, look: Look) -> bool:
        """Whether the downloader should switch to another source. If so, this node may also mark itself as slow."""
        return self.health.too_slow(self._ahead(look.object, look.position), look.rate, look.pace, self._clock())
