"""Edits the settings file line by line, so that the lines of other settings and comment lines are preserved.

A setting that changes gets a whole new line, so a comment at the end of its old line is lost.
"""

import re
from typing import TYPE_CHECKING, Any, Final

from mirror.config.runtimes.atomic_files import FileTextError
from mirror.config.runtimes.toml_text import value_text
from mirror.config.settings.toml_lines import TOML_ERRORS, parse_toml
from mirror.core.options import words

if TYPE_CHECKING:
    from collections.abc import Mapping

HEAD: Final = """\
# The settings of this machine's agent; `skvaller serve --help` explains them.
# After a change, restart the agent (with systemd: `systemctl restart skvaller`).
"""
"""The comment at the top of a new settings file."""
_TABLE = re.compile(r"^[ \t]*\[", re.MULTILINE)


def toml_value(default: object, text: str) -> object:
    """Convert the text of a setting to a TOML value.

    The result is a boolean or a list if the setting's `default` is one. It is an integer if `default` is an integer and
    the text has only digits. Any other text stays a string, such as `10G`, `1.5` or a path.
    """
    if isinstance(default, bool):
        return text.lower() in {"true", "on", "yes"}
    if isinstance(default, tuple):
        return list(words(text))
    return int(text) if isinstance(default, int) and text.isdecimal() else text


def with_settings(text: str, changes: Mapping[str, object]) -> str:
    """Return the text with these top-level settings changed or added. A value of None removes a setting.

    Raises `FileTextError` if the text is not valid TOML, or if a setting cannot be changed by replacing one line.
    """
    before = settings_in(text)
    for name, value in changes.items():
        if before.get(name) != value:
            text = _with_line(text, name, "" if value is None else f"{name} = {value_text(value)}\n")
    # Editing lines does not work for all of TOML, so check that the result has exactly the intended settings.
    if settings_in(text) != {name: value for name, value in (before | dict(changes)).items() if value is not None}:
        edited = [name for name, value in changes.items() if before.get(name) != value]
        raise FileTextError(f"{', '.join(edited)} cannot be changed: write each on one line, without quoting its name")
    return text


def _with_line(text: str, name: str, line: str) -> str:
    """Replace the line of the setting `name` with `line`. If the setting has no line, add it above the first table."""
    tables = _TABLE.search(text)
    top_level = text[: tables.start()] if tables else text
    from_first_table = text[len(top_level) :]
    changed, count = re.subn(
        rf"^[ \t]*{name}[ \t]*=.*(?:\n|\Z)", lambda _: line, top_level, count=1, flags=re.MULTILINE
    )
    if not count:
        lines = top_level.rstrip("\n")
        before = f"{lines}\n" if lines else ""
        changed = before + line + top_level[len(lines) + 1 :]
    return changed + from_first_table


def settings_in(text: str) -> dict[str, Any]:
    """Parse a settings file as TOML, without validating the settings. Raises `FileTextError`."""
    try:
        return parse_toml(text)
    except TOML_ERRORS as error:
        raise FileTextError(f"it is not valid TOML: {error}") from error
