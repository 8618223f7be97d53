"""Parses and evaluates label selectors, as `kubectl --selector` takes them.

Source: https://kubernetes.io/docs/concepts/overview/working-with-objects/labels/#label-selectors
"""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

_KEY: Final = r"(?P<key>(?:[a-z0-9.-]+/)?[A-Za-z0-9._-]+)"
_VALUE: Final = r"\s*+[A-Za-z0-9._-]*+\s*+"
_FORMS: Final = (
    re.compile(rf"(?P<negated>!)?\s*{_KEY}"),
    re.compile(rf"{_KEY}\s*(?:(?P<negated>!)|=)?=(?P<values>{_VALUE})"),
    re.compile(rf"{_KEY}\s+(?P<negated>not)?in\s*\((?P<values>{_VALUE}(?:,{_VALUE})*)\)"),
)
_COMMA_OUTSIDE_PARENTHESES: Final = re.compile(r",(?![^()]*\))")


def read_selector(text: str) -> str:
    """Check the text of a selector, which may be empty, and return it. Raises `ValueError`."""
    if text := text.strip():
        _parse(text)
    return text


def matches(selector: str, labels: Mapping[str, str]) -> bool:
    """Whether labels meet all requirements of a valid selector. An empty selector is unset, and matches nothing."""
    return bool(selector) and all(each.is_met(labels) for each in _parse(selector))


@dataclass(frozen=True, slots=True)
class _Requirement:
    """The label `key` exists and has one of `values`, or any value if that is None."""

    key: str
    values: frozenset[str] | None
    negated: bool

    def is_met(self, labels: Mapping[str, str]) -> bool:
        return (self.key in labels and (self.values is None or labels[self.key] in self.values)) != self.negated


def _parse(selector: str) -> list[_Requirement]:
    return [_parse_requirement(each.strip()) for each in _COMMA_OUTSIDE_PARENTHESES.split(selector)]


def _parse_requirement(text: str) -> _Requirement:
    for form in _FORMS:
        if match := form.fullmatch(text):
            values = frozenset(map(str.strip, match["values"].split(","))) if "values" in form.groupindex else None
            return _Requirement(match["key"], values, negated=bool(match["negated"]))
    raise ValueError("a label selector, such as pool=system or `pool in (system,db),!spot`")
