"""Parses the disk thresholds in a kubelet's configuration. It drops the rest, which can contain a password."""

import re
from dataclasses import dataclass
from typing import Any, Final

_KINDS: Final = ("evictionHard", "evictionSoft")
_SIGNALS: Final = ("nodefs.available", "imagefs.available")
"""Both apply to a single disk. The kubelet does not say whether it has two, and the earlier one is safe for both."""
_OFF: Final = ("0%", "100%")
_IMAGE_GC: Final = "imageGCHighThresholdPercent"
_AMOUNT: Final = re.compile(r"(\+?[0-9.]{1,30}(?:[eE][-+]?[0-9]{1,2})?)(%|m|k|Ki|[MGTPE]i?|)")
_UNITS: Final = {
    "": 1,
    "m": 0.001,
    **{unit: 1000**power for power, unit in enumerate("kMGTPE", 1)},
    **{f"{unit}i": 1024**power for power, unit in enumerate("KMGTPE", 1)},
}


@dataclass(frozen=True, slots=True)
class KubeletThresholds:
    """The disk usage at which a kubelet deletes unused images, and its thresholds of free space for evicting pods."""

    image_gc_percent: int
    evictions: tuple[Eviction, ...]

    @classmethod
    def parse(cls, configuration: object) -> KubeletThresholds:
        """Read a KubeletConfiguration whose defaults are filled in. Raises `ValueError`."""
        fields = _object(configuration)
        percent = fields.get(_IMAGE_GC)
        if not (isinstance(percent, int) and 0 <= percent <= 100):
            raise ValueError(f"the kubelet's {_IMAGE_GC} is not a percentage")
        evictions = (
            Eviction.parse(kind, signal, str(text))
            for kind in _KINDS
            for signal, text in _object(fields.get(kind) or {}).items()
            if signal in _SIGNALS and text not in _OFF
        )
        return cls(percent, tuple(evictions))

    def configuration(self) -> dict[str, object]:
        """Return a configuration with only these thresholds."""
        kinds = {kind: {each.signal: each.text for each in self.evictions if each.kind == kind} for kind in _KINDS}
        return {_IMAGE_GC: self.image_gc_percent, **kinds}

    def first_eviction(self, size: int) -> Eviction | None:
        """Return the threshold that a disk of this size reaches first, or None if none applies.

        A threshold that exceeds the whole disk must be meant for another one.
        """
        possible = (each for each in self.evictions if each.bytes_of(size) < size)
        return max(possible, key=lambda each: each.bytes_of(size), default=None)

    def eviction_bytes(self, size: int) -> int | None:
        """Return the free bytes at `first_eviction`."""
        first = self.first_eviction(size)
        return first.bytes_of(size) if first else None


@dataclass(frozen=True, slots=True)
class Eviction:
    """One eviction threshold. `text` is a percentage or a Kubernetes quantity, and consists of `number` and `unit`."""

    kind: str
    signal: str
    text: str
    number: float
    unit: str

    @classmethod
    def parse(cls, kind: str, signal: str, text: str) -> Eviction:
        """Read a threshold. Raises `ValueError`."""
        found = _AMOUNT.fullmatch(text)
        if not found or (found[2] == "%" and float(found[1]) > 100):
            raise ValueError(f"the kubelet's {signal} in {kind} is neither a percentage nor a size")
        return cls(kind, signal, text, float(found[1]), found[2])

    def bytes_of(self, size: int) -> int:
        """Return the free bytes at which the threshold applies to a disk of this size."""
        return int(size * self.number / 100 if self.unit == "%" else self.number * _UNITS[self.unit])

    def __str__(self) -> str:
        return f"{self.kind} {self.signal}<{self.text}"


def _object(value: object) -> dict[str, Any]:
    if isinstance(value, dict):
        return value
    raise ValueError("the kubelet's configuration is malformed")
