"""This node's answers to downloaders that ask whether it is too slow. `mirror.p2p.peers.health` decides."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from mirror.core.cpu import CpuWatch
from mirror.p2p.coordination.messages import Seen
from mirror.p2p.peers.health import Health

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.p2p.coordination.messages import Look

AHEAD_BYTES_MAX: Final = 2**62
"""Stands for a complete blob in a message."""
LAG_SHARE: Final = 0.3
"""Relates the delay of one request to `Health.allowance_s`. With 1 % of a core, a request was delayed by 3 s."""


class Pace:
    """`ahead` returns how many bytes of an object, named as in claims, this node has beyond a position."""

    def __init__(
        self, ahead: Callable[[str, int], float], clock: Callable[[], float], health: Health | None = None
    ) -> None:
        self._ahead = ahead
        self._clock = clock
        self.health = health or Health()
        self.cpu = CpuWatch()
        self.count_downloaders: Callable[[], int] = int
        """The peer listener sets this when it is created."""

    @property
    def bytes_s(self) -> float:
        """See `Health.pace`."""
        return self.health.pace

    def note(self, rate: float) -> None:
        """See `Health.measured`."""
        self.health.measured(rate)

    def is_slow(self) -> bool:
        """Whether downloaders should try other nodes first: one recently left this node, or it is short of CPU."""
        return self.health.is_slow_itself(self._clock()) or self.cpu.is_short

    def lag_s(self) -> float:
        """Estimate how long a request and its response wait for this agent's event loop. It is 3 s at most."""
        return LAG_SHARE * self.health.allowance_s(self._clock())

    def is_overloaded(self) -> bool:
        """Whether this agent is short of CPU, or its event loop lags badly for any other reason."""
        return self.cpu.is_short or self.health.is_lagging(self._clock())

    def answer(self, look: Look) -> Seen:
        """Answer a downloader's question."""
        ahead = int(max(0, min(self._ahead(look.object, look.position), AHEAD_BYTES_MAX)))
        registry_rate = self.health.rates.last_registry_rate(look.object.partition(" ")[0])
        return Seen(self.too_slow(look), ahead, self.count_downloaders(), registry_rate, self.cpu.is_short)

    def too_slow(self, look: Look) -> bool:
        """Whether the downloader that asks should leave this node."""
        return self.health.too_slow(self._ahead(look.object, look.position), look.rate, look.pace, self._clock())
