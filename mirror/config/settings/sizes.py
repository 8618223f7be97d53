"""Finds size settings that are so small that the operator has probably forgotten the unit.

They cause a warning and not an error, because such a file may be in use and must still load after an upgrade.
"""

from __future__ import annotations

from dataclasses import fields
from typing import TYPE_CHECKING, Final

from mirror.core.options import read_free_min, read_size, read_size_or_share

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mirror.config.settings.settings import Settings

SIZE_BYTES_MIN: Final = 1_000_000
"""Less disk space than this holds no typical layer."""
RATE_BYTES_PER_S_MIN: Final = 100_000
"""A slower rate is probably a number of megabytes or megabits."""

_EXAMPLES: Final = {
    read_size: '"10G" or "500M"',
    read_size_or_share: '"10G" or "25%"',
    read_free_min: '"5G" or "12%"',
}


def size_warnings(settings: Settings) -> Iterator[str]:
    """A warning for each size that is too small to be meant. 0 is always deliberate."""
    for setting in fields(settings):
        value, examples = getattr(settings, setting.name), _EXAMPLES.get(setting.metadata["parse"])
        if examples is None or not isinstance(value, int):
            continue
        unit, minimum = "bytes", SIZE_BYTES_MIN
        if setting.name.endswith("_rate"):
            unit, minimum, examples = "bytes per second", RATE_BYTES_PER_S_MIN, '"100M"'
        if 0 < value < minimum:
            yield f"{setting.name} is only {value:,} {unit}; if you meant more, add a unit, as in {examples}"
