"""Suggests the intended name for a misspelled setting, variable, command, flag or registry."""

import re
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

_PREFIX: Final = "SKV"
_SERVICE_VARIABLE: Final = re.compile(r"\w+_(?:SERVICE_(?:HOST|PORT)(?:_\w+)?|PORT(?:_\d+_(?:TCP|UDP|SCTP)(?:_\w+)?)?)")
"""Matches the environment variables that Kubernetes creates for each Service.

If a Service is called skvaller, its variables look like settings, but they must not cause a warning.
"""
_HOSTS_OF_DOCKER_HUB: Final = {"docker.com", "hub.docker.com", "registry-1.docker.io", "registry.hub.docker.com"}


def did_you_mean(name: str, known: Collection[str]) -> str:
    """Returns " (did you mean NAME?)" with the nearest known name, or "" if none is close."""
    from difflib import get_close_matches  # noqa: PLC0415 (an agent with valid settings does not need it)

    spellings = {_letters(each): each for each in known}
    return "".join(f" (did you mean {spellings[each]}?)" for each in get_close_matches(_letters(name), spellings, 1))


def _letters(name: str) -> str:
    """A name without case and separators, so that logLevel, LOG_LEVEL and log-level all equal log_level."""
    return re.sub(r"[-_.]", "", name.lower())


def unknown_variable_warnings(names: Iterable[str], known: Collection[str]) -> list[str]:
    """A warning for each environment variable that looks like a setting but is unknown."""
    return [
        f"ignoring unknown setting {name} in the environment{did_you_mean(name, known)}"
        for name in sorted(names)
        if name.upper().startswith(_PREFIX) and name not in known and not _SERVICE_VARIABLE.fullmatch(name)
    ]


def service_name_warnings(urls: Iterable[str]) -> list[str]:
    """A warning for each short name of a Service. With the chart's `ndots:1`, outside DNS is asked for it first."""
    return [
        f"the name {host} may not resolve while DNS outside the cluster is down; write {host}.cluster.local, or the "
        "full name in your cluster's domain"
        for host in sorted({urlsplit(url).hostname or "" for url in urls})
        if host.endswith(".svc")
    ]


def docker_hub_warnings(registries: Iterable[str]) -> list[str]:
    """A warning for each of these registries that is probably meant to be Docker Hub."""
    return [
        f'the rules for {name} apply only to images with that name; for Docker Hub, write [registries."docker.io"]'
        for name in sorted(registries)
        if name in _HOSTS_OF_DOCKER_HUB
    ]
