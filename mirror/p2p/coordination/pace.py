"""This node's answers to downloaders that ask whether it is too slow. `mirror.p2p.peers.health` decides."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.p2p.peers.health import Health

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.p2p.coordination.messages import Look


class Pace:
    """`ahead` returns how many bytes of an object, named as in claims, this node has beyond a position."""

    def __init__(
        self, ahead: Callable[[str, int], float], clock: Callable[[], float], health: Health | None = None
    ) -> None:
        self._ahead = ahead
        self._clock = clock
        self._health = health or Health()

    @property
    def bytes_s(self) -> float:
        """See `Health.pace`."""
        return self._health.pace

    def note(self, rate: float) -> None:
        """See `Health.measured`."""
        self._health.measured(rate)

    def is_slow(self) -> bool:
        """Whether a downloader recently left this node as too slow."""
        return self._health.is_slow_itself(self._clock())

    def too_slow(self, look: Look) -> bool:
        """Whether the downloader that asks should leave this node."""
        return self._health.too_slow(self._ahead(look.object, look.position), look.rate, look.pace, self._clock())
