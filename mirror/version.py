"""Which version this is. To look it up with `importlib.metadata` would take a twentieth of an agent's start."""

from __future__ import annotations


def installed_version() -> str:
    """The version, as in `pyproject.toml`."""
    return "0.5.0"
