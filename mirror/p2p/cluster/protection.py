"""Which registries are asked whom they let in: what one member protects, all members protect.

A private image is as open as the most careless node that has it, and one file without the rule would be enough. So each
member puts its protecting rules into the gossiped set, and keeps to those of all. It also sends what it keeps to along
with each request to another member, since gossip may be a moment late: what is given is decided by the rules of both.

A member that says nothing of this, such as one of an earlier release, is given nothing of a protected registry. Nor is
it asked for anything in the name of another one, since it may not look at whose an object is.

**Which rule is a registry's?** That of its very name; else the first pattern with a port that matches it; else that of
its host, which stands for all ports; else the first pattern without a port that matches; else `*`.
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
"""Of the rules in one element: gossip's keys have 1024 bytes at most."""
LISTS_MAX: Final = 64
"""So many different lists of rules are kept to. Members should have the same file, and then there is one."""
TEXT_CHARACTERS_MAX: Final = 16 * 1024
"""More is not read of what a peer says that it keeps to."""
PARSED_MAX: Final = 256

Rules = tuple[tuple[str, bool], ...]
"""The names and patterns of one file in their order, each with whether it protects."""


@dataclass(frozen=True, slots=True)
class Protection:
    """What is protected: the registries that any of these lists of rules protects."""

    lists: frozenset[Rules] = frozenset()

    @classmethod
    def of(cls, rules: Iterable[tuple[str, bool]]) -> Protection:
        """What the rules of one file protect. Those that make no difference to that are left out."""
        rules = tuple(rules)
        protecting = [name for name, protects in rules if protects]
        kept = tuple(each for each in rules if each[1] or is_pattern(each[0]) or find_rule(each[0], protecting))
        return cls(frozenset({kept})) if protecting else cls()

    @classmethod
    def parse(cls, text: str) -> Protection:
        """Read what `str` made of one; what makes no sense is passed over."""
        return _parse(text[:TEXT_CHARACTERS_MAX])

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
        """Whether what is noted to be of a registry may be of one that is protected: containerd leaves ports out.

        A host counts for all its ports: it is protected if it is so by its own name, or at a port that a rule names.
        """
        return self.covers(host) or any(
            protects and _split(name)[1] and _matches(host, _split(name)[0])
            for rules in self.lists
            for name, protects in rules
        )

    def registry_at(self, host: str) -> str:
        """Which registry is meant by a host's name without its port, as containerd notes it.

        If one port of it is protected by its name, and the host itself has no rule of its own, it is that one. Objects
        from other ports then count as that registry's too, and it says itself which of them it has.
        """
        names = {name for rules in self.lists for name, _ in rules if not is_pattern(name)}
        ported = [name for name in names if _split(name)[1] and _split(name)[0] == host]
        return ported[0] if len(ported) == 1 and host not in names and self.covers(ported[0]) else host

    def parts(self) -> list[str]:
        """The same in texts that fit into an element each; together they protect what this does.

        Of very many exceptions those are left out that do not fit: members with other files protect these as well.
        """
        return [_write(part) for rules in sorted(self.lists) for part in _fitting(rules)]


def find_rule(registry: str, names: Iterable[str]) -> str:
    """The one of these names and patterns whose rule counts for a registry; "" when none does."""
    best, found = len(_RANKS), ""
    for name in names:
        rank = _rank(registry, name)
        if rank < best:
            best, found = rank, name
    return found


def is_pattern(name: str) -> bool:
    """Whether the name of a rule stands for many registries."""
    return "*" in name or "?" in name


_RANKS: Final = ("name", "pattern with a port", "host", "pattern", "*")


def _rank(registry: str, name: str) -> int:
    """How near a rule is to a registry: an index of `_RANKS`, or beyond them."""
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
    """The host and the port that a registry's name, or a pattern of it, has."""
    host, _, port = registry.rpartition(":")
    return (host, port) if host and "]" not in port else (registry, "")


def _matches(registry: str, pattern: str) -> bool:
    """Whether a registry's name matches; the brackets of IPv6 stand for themselves."""
    return fnmatchcase(registry, pattern.replace("[", "[[]"))


def _fitting(rules: Rules) -> list[Rules]:
    """The rules in as many lists as are needed, each with the exceptions."""
    exceptions = [name for name, protects in rules if not protects]
    while len(_write(tuple((name, False) for name in exceptions))) > RULES_BYTES_MAX // 2:
        exceptions.pop()
    parts: list[Rules] = []
    chosen: set[str] = set()
    for name, protects in rules:
        if protects:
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
    for part in text.split(" ")[:LISTS_MAX]:
        rules = tuple((unquote(word.removeprefix("!")), not word.startswith("!")) for word in part.split(",") if word)
        if any(protects for _, protects in rules):
            lists.add(rules)
    return Protection(frozenset(lists))
