"""Finds the rule for a registry, and writes the rules `authorize = "upstream"` as gossip keys.

Agents of 0.15.0 *protect* a registry if any member advertises such a rule, and otherwise serve its images to all. So
this release still advertises its rules, although it reads none.

A *rule* is a registry's name or a pattern, and whether it protects.

**The rule for a registry** is the first of these that exists:

1. The rule with the registry's exact name.
2. The first matching pattern with a port.
3. The rule for the registry's host, which covers all ports.
4. The first matching pattern without a port.
5. The rule `*`.

A rule that leaves a registry unprotected although a more general rule would protect it is an *exception*.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from mirror.p2p.cluster.keys import PROTECTION

if TYPE_CHECKING:
    from collections.abc import Iterable

RULES_BYTES_MAX: Final = 1000
"""The maximum size of the rules in one key. Gossip limits keys to 1024 bytes."""

Rules = tuple[tuple[str, bool], ...]
"""The registry names and patterns of one rules file, in order, each with whether it is protected."""


def protection_keys(rules: Rules) -> list[bytes]:
    """Return the keys that protect the same registries as the rules of one file.

    A rule that does not protect is kept only if it may be an exception. If there are too many exceptions, the last ones
    are dropped, so other members protect those registries too.
    """
    protecting = [name for name, protects in rules if protects]
    kept = tuple(each for each in rules if each[1] or is_pattern(each[0]) or find_rule(each[0], protecting))
    return [PROTECTION + _write(part).encode() for part in _split_to_fit(kept)]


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


def _split_to_fit(rules: Rules) -> list[Rules]:
    """Split rules into lists that each fit into a key. Every list repeats the exceptions."""
    exceptions = [name for name, protects in rules if not protects]
    while len(_write(tuple((name, False) for name in exceptions))) > RULES_BYTES_MAX // 2:
        exceptions.pop()  # leave half of each key for protecting rules
    parts: list[Rules] = []
    chosen: set[str] = set()  # the protecting rules in the last part
    for name, protects in rules:
        if protects:
            # Add the rule to the last part if it fits, and otherwise begin a new part. Filtering `rules` keeps their
            # order, which decides between patterns.
            part = tuple(each for each in rules if each[0] in {*chosen, name, *exceptions})
            if parts and len(_write(part)) <= RULES_BYTES_MAX:
                parts[-1] = part
                chosen.add(name)
            else:
                chosen = {name}
                parts.append(tuple(each for each in rules if each[0] in {name, *exceptions}))
    return parts


def _write(rules: Rules) -> str:
    return ",".join(("" if protects else "!") + quote(name, safe="*?:.[]") for name, protects in rules)
