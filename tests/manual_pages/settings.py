"""The tables of settings in the docs, made from the settings.

`python -m tests.manual_pages.settings` writes them.
"""

import re
from dataclasses import MISSING
from pathlib import Path

from mirror.config.reload import RELOADED
from mirror.config.settings.groups import grouped_settings
from mirror.config.settings.registry_table import LOCATION_KEYS, POLICY_KEYS
from tests.manual_pages.paths import DOCS

PAGE = DOCS / "reference" / "settings.md"
HEAD = "| setting | default | restart needed | meaning |\n|---|---|---|---|\n"
REGISTRIES_HEAD = "| key | meaning |\n|---|---|\n"


def table() -> str:
    """A section for each group of settings, in the order of `skvaller serve --help`."""
    groups = grouped_settings().items()
    return "".join(f"### {title}\n\n{HEAD}{''.join(map(_row, settings))}\n" for title, settings in groups)


def _row(setting) -> str:
    restart = "no" if setting.name in RELOADED else "yes"
    return f"| `{setting.name}` | {_default(setting)} | {restart} | {cell(setting.metadata['help'])} |\n"


def registries_table() -> str:
    """A row for each key that a registry's table can have."""
    keys = {**POLICY_KEYS, **LOCATION_KEYS}
    return REGISTRIES_HEAD + "".join(f"| `{name}` | {cell(key.help)} |\n" for name, key in keys.items())


def _default(setting) -> str:
    if setting.default is MISSING:
        return "the host name" if setting.name == "name" else "none"
    value = setting.default
    if isinstance(value, tuple):
        value = ",".join(map(str, value))
    return "none" if value in ("", None) else f"`{str(value).lower() if isinstance(value, bool) else value}`"


def cell(text: str) -> str:
    """Plain text as a table cell. Markdown's special characters are escaped, except between backquotes."""
    escaped = {"<": "&lt;", ">": "&gt;", "*": "\\*"}
    return re.sub(r"`[^`]*`|[<>*]", lambda found: escaped.get(found[0], found[0]), text).replace("|", "\\|")


def write(page: Path, head: str, table: str) -> None:
    """Put a table in the place of the one that begins with this head."""
    text = page.read_text()
    start = text.index(head)
    end = text.find("\n\n", start) + 1 or len(text)
    page.write_text(text[:start] + table + text[end:])


def write_sections(page: Path, sections: str) -> None:
    """Replace the page's first run of third-level sections, which are generated."""
    page.write_text(re.sub(r"(?ms)^### .*?(?=^## |\Z)", lambda _: sections, page.read_text(), count=1))


if __name__ == "__main__":
    write_sections(PAGE, table())
    write(PAGE, REGISTRIES_HEAD, registries_table())
