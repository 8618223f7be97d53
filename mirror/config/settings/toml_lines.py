"""What can be wrong with a TOML document, and where a key stands in it, for errors that name the line.

tomllib tells the line of what it cannot parse, and of nothing else. This finds the line of a key in a document that is
valid: by its table's header and its own line, as people write them. What is written in some rarer way (a table inside
braces) is found by its nearest key outside.
"""

from __future__ import annotations

import re
import tomllib
from typing import Any, Final

from mirror.core.plain_text import BYTE_ORDER_MARK

TOML_ERRORS: Final = (ValueError, RecursionError)
"""What tomllib raises for a text that it cannot read: its own error, which is a ValueError, as a number of thousands of
digits gives and bytes that are no UTF-8; and for brackets in brackets without end the other one."""

_HEADER = re.compile(r"\s*\[\[?(?P<keys>[^\[\]]+)\]\]?\s*(?:#.*)?")
_AT_LINE = re.compile(r"\(at line (\d+), ")
_FROM_PAGES = re.compile(r"[\u00a0\u2007\u202f\u2018\u2019\u201c-\u201f]")
"""What pages and chats make of spaces and quotation marks; it is hard to see."""
_UNQUOTED = re.compile(r"""\s*(?P<key>[\w.-]+)\s*=\s*(?P<value>[^\s"'\[{#][^"'#]*)(?:#.*)?""")
_KEY = re.compile(r"""\s*(?P<keys>(?:"[^"]*"|'[^']*'|[A-Za-z0-9_.-]|\s*\.\s*)+)\s*=""")


def parse_toml(text: str) -> dict[str, Any]:
    """A document, with or without a byte order mark. Raises one of `TOML_ERRORS`."""
    text = text.removeprefix(BYTE_ORDER_MARK)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        number = _AT_LINE.search(str(error))
        line = text.split("\n")[int(number[1]) - 1] if number else ""
        if found := _FROM_PAGES.search(line):
            plain = "a space" if found[0].isspace() else "a plain quotation mark"
            raise ValueError(f"{error}: replace the character U+{ord(found[0]):04X} with {plain}") from error
        if (found := _UNQUOTED.fullmatch(line)) and not _is_toml(line.strip()):
            value = found["value"].strip()
            value = value.lower() if value.lower() in {"true", "false"} else f'"{value}"'
            raise ValueError(f"{error}: write {found['key']} = {value}") from error
        raise


def _is_toml(text: str) -> bool:
    try:
        tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return False
    return True


def line_of(text: str, keys: tuple[str, ...]) -> int | None:
    """The line, counted from 1, that comes nearest to where `keys` lead; None when not even the first is found."""
    table: tuple[str, ...] = ()
    best, length = None, 0
    for number, line in enumerate(text.splitlines(), 1):
        if header := _HEADER.fullmatch(line):
            here = table = _read(header["keys"])
        elif key := _KEY.match(line):
            here = (*table, *_read(key["keys"]))
        else:
            continue
        common = min(len(here), len(keys))  # a table may be there only by those in it
        if common > length and here[:common] == keys[:common]:
            best, length = number, common
    return best


def _read(dotted: str) -> tuple[str, ...]:
    """The parts of a dotted key; none when it is no key after all (a line inside of a string, say)."""
    try:
        value: object = tomllib.loads(f"{dotted} = 0")
    except tomllib.TOMLDecodeError:
        return ()
    parts = []
    while isinstance(value, dict):
        part, value = next(iter(value.items()))
        parts.append(part)
    return tuple(parts)
