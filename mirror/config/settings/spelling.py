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
    spellings = {_letters(each): each for each in known}
    return "".join(f" (did you mean {spellings[each]}?)" for each in get_close_matches(_letters(name), spellings, 1))


def _letters(name: str) -> str:
    """A name without case and separators, so that logLevel, LOG_LEVEL and log-level all equal log_level."""
    return re.sub(r"[-_.]", "", name.lower())


def unread_variables(names: Iterable[str], known: Collection[str]) -> list[str]:
    """A remark on each of an environment's variables that looks like a setting and is none."""
    return [
        f"ignoring unknown setting {name} in the environment{question(name, known)}"
        for name in sorted(names)
        if name.upper().startswith(_BEGINNING) and name not in known and not _OF_SERVICE.fullmatch(name)
    ]


def other_names(registries: Iterable[str]) -> list[str]:
    """A remark on each of these registries that is probably meant to be Docker Hub."""
    return [
        f'the rules for {name} apply only to images with that name; for Docker Hub, write [registries."docker.io"]'
        for name in sorted(registries)
        if name in _HOSTS_OF_DOCKER_HUB
    ]
