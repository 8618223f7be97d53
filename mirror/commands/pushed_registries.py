"""Finds the registries of pushed images in the agent's settings.

They exist only in the cluster, so the runtime must not fall back for them. Each maps to the agent's URL.
"""

from typing import TYPE_CHECKING

from mirror.config.runtimes.docker import is_registry
from mirror.config.settings.installed import url_of
from mirror.push.names import REGISTRY
from mirror.push.registries_file import read_registries, registries_file

if TYPE_CHECKING:
    from pathlib import Path

    from mirror.config.settings.settings import Settings


def pushed_registries(settings: Settings) -> dict[str, str]:
    """Return the `named_registries`, and those that the agent has listed because they match a pattern."""
    listed = read_registries(file) if (file := pattern_file(settings)) else []
    return named_registries(settings) | dict.fromkeys(listed, url_of(settings.client_address, settings.client_port))


def named_registries(settings: Settings) -> dict[str, str]:
    """Return the default registry of pushed images, and the entries of `push_registries` that are no patterns."""
    names = [REGISTRY, *filter(is_registry, settings.push_registries)] if settings.push else []
    return dict.fromkeys(names, url_of(settings.client_address, settings.client_port))


def pattern_file(settings: Settings) -> Path | None:
    """Return the file in which the agent lists the registries that match a pattern in `push_registries`.

    Returns None if there is no such pattern, or if the agent has no `epoch_file`, next to which the list is stored.
    """
    has_pattern = settings.push and not set(settings.push_registries).issubset(named_registries(settings))
    return registries_file(settings.epoch_file) if has_pattern and settings.epoch_file else None
