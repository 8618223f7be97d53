"""Remembers how fast registries were, and which peers were too slow. There is no I/O, and time is an argument.

`mirror.p2p.coordination.overtaking` uses these rates to decide whether another source is worth a *sample*, a short test
download. Once a download has left a slow peer, the rates also keep the next downloads away from that peer.
"""

from typing import Final

from cachetools import FIFOCache

FACTOR: Final = 3.0
"""How many times as fast another source has to be before a download switches to it.

A sample is faster than a real download, because its bytes are discarded. So a lower factor rejects healthy sources.
"""
RECENT_S: Final = 60.0
"""How long a rate is trusted without a new measurement."""
MEASURED_BYTES_MIN: Final = 2_000_000
"""The size from which a download has a meaningful rate. Below it, buffers and round trips dominate the time."""
AVOIDED_S_MIN: Final = 0.5
"""A slow peer is avoided only if the download from it would take longer than this."""
ENTRIES_MAX: Final = 256
"""The maximum number of registries, and of slow peers. The oldest entry is dropped first."""


class Rates:
    """Rates in bytes per second, each with the time of its measurement."""

    def __init__(self) -> None:
        self._registries: FIFOCache[str, tuple[float, float]] = FIFOCache(ENTRIES_MAX)
        self._slow_peers: FIFOCache[str, tuple[float, float]] = FIFOCache(ENTRIES_MAX)
        self._newest_slow = ""

    def record_registry(self, registry: str, rate: float, now: float) -> None:
        """Record the rate of a download or a sample from a registry."""
        self._registries[registry] = rate, now

    def registry_failed(self, registry: str) -> None:
        """Stop trusting the registry's last rate. An error says nothing about speed, so a new sample has to decide."""
        self._registries[registry] = self.last_registry_rate(registry), float("-inf")

    def last_registry_rate(self, registry: str) -> float:
        """Return the registry's last rate, however old it is, or 0 if there is none."""
        return self._registries.get(registry, (0.0, 0.0))[0]

    def recent_registry_rate(self, registry: str, now: float) -> float | None:
        """Return the registry's last rate if it is recent."""
        return _recent(self._registries, registry, now)

    def record_slow_peer(self, name: str, rate: float, now: float) -> None:
        """Record that a download left this peer for a faster source."""
        self._slow_peers[name] = (rate, now)
        self._newest_slow = name

    def is_slow(self, name: str, now: float) -> bool:
        """Whether a download recently left this peer for a faster source."""
        return _recent(self._slow_peers, name, now) is not None

    def has_slow_peers(self, now: float) -> bool:
        """Whether any peer `is_slow`."""
        return self.is_slow(self._newest_slow, now)

    def prefers_registry(self, registry: str, peer: str, size: int, now: float) -> bool:
        """Whether to download `size` bytes from the registry although this peer has them.

        That is so if the peer was recently slow, the registry was recently at least `FACTOR` times as fast, and the
        peer would need more than `AVOIDED_S_MIN`.
        """
        peer_rate = _recent(self._slow_peers, peer, now)
        registry_rate = self.recent_registry_rate(registry, now)
        return (
            peer_rate is not None
            and registry_rate is not None
            and registry_rate >= FACTOR * peer_rate
            and size > AVOIDED_S_MIN * peer_rate
        )


def _recent(rates: FIFOCache[str, tuple[float, float]], name: str, now: float) -> float | None:
    rate, at = rates.get(name, (0.0, float("-inf")))
    return rate if now - at < RECENT_S else None
