"""What was probably meant where a name is allowed, or passed over, and does not do what it seems to."""

from __future__ import annotations

import re
from difflib import get_close_matches
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

_BEGINNING: Final = "SKV"
_OF_SERVICE: Final = re.compile(r"\w+_(?:SERVICE_(?:HOST|PORT)(?:_\w+)?|PORT(?:_\d+_(?:TCP|UDP|SCTP)(?:_\w+)?)?)")
"""What Kubernetes calls the variables that it makes for each Service, which may have the product's name."""
_HOSTS_OF_DOCKER_HUB: Final = {"docker.com", "hub.docker.com", "registry-1.docker.io", "registry.hub.docker.com"}


def question(name: str, known: Collection[str]) -> str:
    """Asks whether the nearest of the known names was meant, with a space in front; "" when none is near."""
    return "".join(f" (did you mean {each}?)" for each in get_close_matches(name, known, 1))


def unread_variables(names: Iterable[str], known: Collection[str]) -> list[str]:
    """A remark on each of an environment's variables that looks like a setting and is none."""
    return [
        f"{name} in the environment is no setting{question(name.upper(), known)}: it changes nothing"
        for name in sorted(names)
        if name.upper().startswith(_BEGINNING) and name not in known and not _OF_SERVICE.fullmatch(name)
    ]


def other_names(registries: Iterable[str]) -> list[str]:
    """A remark on each of these registries that is probably meant to be Docker Hub."""
    return [
        f"the settings of {name} count for images that are called so; those of Docker Hub are called docker.io"
        for name in sorted(registries)
        if name in _HOSTS_OF_DOCKER_HUB
    ]
