"""Determines which registries are *protected*: their images are served only to clients that the registry authorizes.

If one member protects a registry, all members do. Otherwise a single node without the rule would expose the private
images that it holds. Each member therefore gossips its protecting rules and enforces those of all members. Gossip can
lag, so each request to a peer also carries the sender's rules, and the peer applies them in addition to its own.

Every agent announces that it enforces other members' rules. Two limits apply to a member that does not:

- It is served nothing from a protected registry.
- While any registry is protected, it is not asked for objects of unprotected registries. A client could request a
  private digest under such a registry's name, and the member might return the object without checking its origin.

A *rule* is a registry's name or a pattern, and whether it protects. A *rule list* has the rules of one rules file.

**The rule for a registry** is the first of these that exists:

1. The rule with the registry's exact name.
2. The first matching pattern with a port.
3. The rule for the registry's host, which covers all ports.
4. The first matching pattern without a port.
5. The rule `*`.

A rule that leaves a registry unprotected although a more general rule would protect it is an *exception*.
"""

from __future__ import annotations

from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, unquote

if TYPE_CHECKING:
    from collections.abc import Iterable

RULES_BYTES_MAX: Final = 1000
"""The maximum size of the rules in one key. Gossip limits keys to 1024 bytes."""
LISTS_MAX: Final = 64
"""The maximum number of other members' protection keys that a node reads. Each has one rule list, or a part of a long
one. Normally all members have the same list.
"""
PARSED_MAX: Final = 64
"""The number of parsed rule texts that are cached."""

Rules = tuple[tuple[str, bool], ...]
"""The registry names and patterns of one rules file, in order, each with whether it is protected."""


@dataclass(frozen=True, slots=True)
class Protection:
    """A set of rule lists. A registry is protected if any of the lists protects it."""

    lists: frozenset[Rules] = frozenset()

    @classmethod
    def of(cls, rules: Iterable[tuple[str, bool]]) -> Protection:
        """Create the protection for one rules file. Each rule is a name or pattern, and whether it protects.

        A rule that does not protect is kept only if it may be an exception: if it is a pattern, or if a protecting rule
        matches its name.
        """
        rules = tuple(rules)
        protecting = [name for name, protects in rules if protects]
        kept = tuple(each for each in rules if each[1] or is_pattern(each[0]) or find_rule(each[0], protecting))
        return cls(frozenset({kept})) if protecting else cls()

    @classmethod
    def parse(cls, text: str) -> Protection:
        """Parse the output of `str()`. Lists that protect nothing are ignored.

        The text is never cut off, because a lost rule or exception would change which registries are protected. Its
        length is already limited, as a gossip key or as a header of a request.
        """
        return _parse(text)

    def __str__(self) -> str:
        return " ".join(sorted(map(_write, self.lists)))

    def __bool__(self) -> bool:
        return bool(self.lists)

    def __or__(self, other: Protection) -> Protection:
        return self if other.lists <= self.lists else Protection(self.lists | other.lists)

    def covers(self, registry: str) -> bool:
        """Whether the registry is protected."""
        if not self.lists:
            return False
        return any(dict(rules).get(find_rule(registry, [name for name, _ in rules]), False) for rules in self.lists)

    def may_cover(self, host: str) -> bool:
        """Whether content whose recorded origin is `host` may belong to a protected registry.

        An object's *origin* is where it was pulled from. containerd records origins without the port. So a host matches
        if it is protected itself, or if a rule protects any port of it.
        """
        return self.covers(host) or any(
            protects and _split(name)[1] and _matches(host, _split(name)[0])
            for rules in self.lists
            for name, protects in rules
        )

    def registry_at(self, host: str) -> str:
        """Return the registry for an origin that containerd recorded without a port.

        The result is usually `host`. It is `host:port` if all of these hold:

        - The rules name exactly one port of the host.
        - That port is protected.
        - The host has no rule of its own.

        For example, if the only rule protects `example.com:5000`, the origin `example.com` is taken to be that
        registry. The object may really have come from another port. That is safe, because `example.com:5000` is then
        asked to authorize the client, and so decides itself which objects it has.
        """
        names = {name for rules in self.lists for name, _ in rules if not is_pattern(name)}
        at_host = [name for name in names if _split(name)[0] == host]  # includes the host's own rule
        return at_host[0] if len(at_host) == 1 and self.covers(at_host[0]) else host

    def parts(self) -> list[str]:
        """Return the rules as strings that each fit into a gossip key. Together they protect the same registries.

        If there are too many exceptions, the last ones are dropped, so other members protect those registries too.
        """
        return [_write(part) for rules in sorted(self.lists) for part in _split_to_fit(rules)]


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


@lru_cache(PARSED_MAX)
def _parse(text: str) -> Protection:
    lists = set()
    for list_text in text.split(" "):
        rules = tuple(
            (unquote(entry.removeprefix("!")), not entry.startswith("!")) for entry in list_text.split(",") if entry
        )
        if any(protects for _, protects in rules):
            lists.add(rules)
    return Protection(frozenset(lists))
