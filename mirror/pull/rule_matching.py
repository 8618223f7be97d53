"""Finds the rule for a registry. A *rule* is named after a registry or a pattern.

**The rule for a registry** is the first of these that exists:

1. The rule with the registry's exact name.
2. The first matching pattern with a port.
3. The rule for the registry's host, which covers all ports.
4. The first matching pattern without a port.
5. The rule `*`.
"""

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable


def find_rule(registry: str, names: Iterable[str]) -> str:
    """Return the name or pattern whose rule applies to a registry, or "" if none does."""
    best_rank = len(_RANKS)
    best_name = ""
    for name in names:
        rank = _rank(registry, name)
        if rank < best_rank:
            best_rank = rank
            best_name = name
    return best_name


def is_pattern(name: str) -> bool:
    """Whether a rule's name contains a wildcard."""
    return "*" in name or "?" in name


_RANKS: Final = ("name", "pattern with a port", "host", "pattern", "*")


def _rank(registry: str, name: str) -> int:
    """Return how closely a rule matches a registry: an index into `_RANKS`, or its length if it does not match."""
    host, _ = _split(registry)
    if name == registry:
        return 0
    if _split(name)[1]:
        return 1 if _matches(registry, name) else len(_RANKS)
    if name == host:
        return 2
    if name == "*":
        return 4
    return 3 if _matches(registry, name) or _matches(host, name) else len(_RANKS)


def _split(registry: str) -> tuple[str, str]:
    """Split a registry's name or pattern into host and port. The port is "" if there is none."""
    host, _, port = registry.rpartition(":")
    return (host, port) if host and "]" not in port else (registry, "")


def _matches(registry: str, pattern: str) -> bool:
    """Whether a registry's name matches a pattern. The brackets of an IPv6 address are literal."""
    return fnmatchcase(registry, pattern.replace("[", "[[]"))
