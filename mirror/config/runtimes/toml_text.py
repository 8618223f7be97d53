"""Formats keys and values as TOML. The standard library can only read that format."""

import json
import re
from typing import Any

from mirror.config.runtimes.atomic_files import FileTextError

_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")


def key_text(key: str) -> str:
    """A key, in quotes where it needs them."""
    return key if _BARE_KEY.fullmatch(key) else value_text(key)


def value_text(value: Any) -> str:
    """A value on one line; tables become inline tables. Raises `FileTextError` for dates and times."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key_text(key)} = {value_text(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(value_text, value)) + "]"
    if not isinstance(value, str | bool | int | float):
        raise FileTextError(f"{value!r} cannot be repeated")
    # JSON's strings, finite numbers and booleans are valid TOML, except for the DEL character.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
