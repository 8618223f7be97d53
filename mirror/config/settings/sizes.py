"""Finds size settings that are so small that the operator has probably forgotten the unit.

Such a size causes a warning and not an error, because an existing settings file must still load after an upgrade.
"""

from dataclasses import fields
from typing import TYPE_CHECKING, Final

from mirror.core.options import read_free_min, read_size, read_size_or_share

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mirror.config.settings.settings import Settings

SIZE_BYTES_MIN: Final = 1_000_000
"""The smallest size that causes no warning. Less disk space than this would not hold a typical layer."""
RATE_BYTES_PER_S_MIN: Final = 100_000
"""The smallest rate that causes no warning. A lower number was probably meant as megabytes or megabits."""

_EXAMPLES: Final = {
    read_size: '"10G" or "500M"',
    read_size_or_share: '"10G" or "25%"',
    read_free_min: '"5G" or "12%"',
}


def size_warnings(settings: Settings) -> Iterator[str]:
    """Yield a warning for each size that is implausibly small. A size of 0 is assumed to be deliberate."""
    for setting in fields(settings):
        value = getattr(settings, setting.name)
        examples = _EXAMPLES.get(setting.metadata["parse"])
        if examples is None or not isinstance(value, int):
            continue
        unit = "bytes"
        minimum = SIZE_BYTES_MIN
        if setting.name.endswith("_rate"):
            unit = "bytes per second"
            minimum = RATE_BYTES_PER_S_MIN
            examples = '"100M"'
        if 0 < value < minimum:
            yield f"{setting.name} is only {value:,} {unit}; if you meant more, add a unit, as in {examples}"
