"""Parses TOML with helpful error messages, and finds the line of a key so that errors can name it.

tomllib reports a line only for syntax errors. `line_of` finds a key in a valid document by matching table headers and
`key =` lines. For a key inside an inline table, it returns the line of the nearest enclosing key.
"""

import re
import tomllib
from typing import Any, Final

from mirror.core.pasted_keys import has_pasted_key
from mirror.core.plain_text import BYTE_ORDER_MARK

TOML_ERRORS: Final = (ValueError, RecursionError)
"""The exceptions that parsing can raise.

tomllib's own error is a ValueError, and so are the errors for invalid UTF-8 and for a number with thousands of digits.
Deeply nested brackets cause a RecursionError.
"""

_HEADER = re.compile(r"\s*\[\[?(?P<keys>[^\[\]]+)\]\]?\s*(?:#.*)?")
_AT_LINE = re.compile(r"\(at line (\d+), ")
_TYPOGRAPHIC = re.compile(r"[\u00a0\u2007\u202f\u2018\u2019\u201c-\u201f]")
"""Matches typographic spaces and quotation marks. They come with text from a web page or chat, and are hard to see."""
_UNQUOTED = re.compile(r"""\s*(?P<key>[\w.-]+)\s*=\s*(?P<value>[^\s"'\[{#][^"'#]*)(?:#.*)?""")
_KEY = re.compile(r"""\s*(?P<keys>(?:"[^"]*"|'[^']*'|[A-Za-z0-9_.-]|\s*\.\s*)+)\s*=""")


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a document, with or without a byte order mark. Raises one of `TOML_ERRORS`."""
    text = text.removeprefix(BYTE_ORDER_MARK)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        number = _AT_LINE.search(str(error))
        line = text.split("\n")[int(number[1]) - 1] if number else ""
        if found := _TYPOGRAPHIC.search(line):
            plain = "a space" if found[0].isspace() else "a plain quotation mark"
            raise ValueError(f"{error}: replace the character U+{ord(found[0]):04X} with {plain}") from error
        if (found := _UNQUOTED.fullmatch(line)) and not _is_toml(line.strip()):
            value = "..." if has_pasted_key(line) else found["value"].strip()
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
    """The line, counted from 1, that matches the longest prefix of the path `keys`. None if no line matches."""
    table: tuple[str, ...] = ()
    best_line = None
    best_length = 0
    for number, line in enumerate(text.splitlines(), 1):
        if header := _HEADER.fullmatch(line):
            line_keys = table = _key_parts(header["keys"])
        elif key := _KEY.match(line):
            line_keys = (*table, *_key_parts(key["keys"]))
        else:
            continue
        # The line's path may be longer than `keys`: the table `a` may appear only as the header `[a.b]`.
        common = min(len(line_keys), len(keys))
        if common > best_length and line_keys[:common] == keys[:common]:
            best_line = number
            best_length = common
    return best_line


def _key_parts(dotted: str) -> tuple[str, ...]:
    """The parts of a dotted key. Empty if the text is not a key, for example a line inside a multi-line string."""
    try:
        value: object = tomllib.loads(f"{dotted} = 0")
    except tomllib.TOMLDecodeError:
        return ()
    parts = []
    while isinstance(value, dict):
        part, value = next(iter(value.items()))
        parts.append(part)
    return tuple(parts)
