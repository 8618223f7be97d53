"""The chart's default values, and how helm merges others into them. They need no helm."""

from typing import Any, Final

import yaml

from tests.k8s.tools import default_values

DEFAULTS: Final[dict[str, Any]] = yaml.safe_load(default_values())
WHOLE: Final = {"affinity", "labels", "nodeSelector", "resources", "seLinuxOptions"}
"""Mappings that count as a single value."""


def merged(values: dict[str, Any], more: dict[str, Any]) -> dict[str, Any]:
    """Merge `more` into `values` recursively, as helm does."""
    both = {name: merged(value, more.get(name, {})) for name, value in values.items() if isinstance(value, dict)}
    return values | more | both


def leaves(values: dict[str, Any], prefix: str = "") -> set[str]:
    """Return the dotted names of all values. A list or an empty mapping counts as one value."""
    found: set[str] = set()
    for name, value in values.items():
        nested = isinstance(value, dict) and value and name not in WHOLE
        found |= leaves(value, f"{prefix}{name}.") if nested else {prefix + name}
    return found
