"""Finds the patterns in registry rules that can never match, so that they are refused instead of ignored.

A pattern can never match in two cases:

- No valid name fits it. The check fills in the wildcards with sample text, and parses the result.
- An earlier pattern *hides* it, by matching everything that it matches. The check reports only the certain cases.
"""

import re
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final

from mirror.core.oci import InvalidReferenceError, Tag, check_registry_form, parse_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

_WILDCARD: Final = re.compile(r"[*?]|\[!?\]?[^\]]*\]")
"""A wildcard in an image pattern. In a registry pattern, brackets enclose an IPv6 address instead."""
_STAR_FILLERS: Final = ("1", "", "[1", "1]")
"""The texts that are tried in place of `*`. The brackets complete a pattern for part of an IPv6 address."""


def matches_some_registry(pattern: str) -> bool:
    """Whether a valid registry name can match the pattern."""
    return any(_parses(check_registry_form, pattern.replace("?", "1").replace("*", filler)) for filler in _STAR_FILLERS)


def matches_some_image(pattern: str) -> bool:
    """Whether a valid `repository` or `repository:tag` can match the pattern."""
    name, colon, tag = _WILDCARD.sub("a", pattern).partition(":")
    return _parses(parse_name, name) and (not colon or _parses(Tag.parse, tag))


def hiding_registry_pattern(pattern: str, earlier: Iterable[str]) -> str | None:
    """Return a pattern in `earlier` that takes precedence for every registry that `pattern` matches, or None.

    The order in the file only matters among patterns of the same kind. Patterns with a port always precede those
    without, and `*` always comes last.
    """
    rivals = (each for each in earlier if "*" not in {each, pattern} and (":" in each) == (":" in pattern))
    return next((each for each in rivals if _includes(each, pattern)), None)


def hiding_image_pattern(pattern: str, earlier: Iterable[str]) -> str | None:
    """Return a pattern in `earlier` that matches every `repository:tag` that `pattern` matches, or None."""
    name, _, tag = pattern.partition(":")
    for each in earlier:
        other_name, _, other_tag = each.partition(":")
        if _includes(other_name, name) and _includes(other_tag or "*", tag or "*"):
            return each
    return None


def _includes(wide: str, narrow: str) -> bool:
    """Whether `wide` certainly matches everything that `narrow` matches.

    The test matches the text of `narrow` against `wide`. That is wrong for brackets, and where a `?` could match a `*`:
    `a?` matches the text `a*`, but not all that `a*` matches. In those cases, only `*` and the same pattern count.
    """
    if "[" in wide + narrow or ("?" in wide and "*" in narrow):
        return wide in {narrow, "*"}
    return fnmatchcase(narrow, wide)


def _parses(parse: Callable[[str], object], text: str) -> bool:
    try:
        parse(text)
    except InvalidReferenceError:
        return False
    return True
