"""Finds the one edit that sets `config_path` in the operator's own containerd files, marks it, and undoes it.

No fixed edit fits every node. The CRI plugin's `registry` table may exist already, and containerd does not start if it
appears twice. The table's name depends on the versions of containerd and of the file, and an imported file can override
the table. So `find_edit` tries the possible edits in memory, and returns the first that changes nothing else.
"""

import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from mirror.config.runtimes.atomic_files import FileTextError
from mirror.config.runtimes.containerd_config import IMAGES, effective, registry_table, whole_plugin
from mirror.config.runtimes.toml_text import key_text, value_text
from mirror.config.settings.toml_lines import TOML_ERRORS, parse_toml

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from mirror.config.runtimes.containerd_config import Table, Version

BEGIN: Final = "# >>> skvaller: read hosts.toml files (undone by `skvaller cleanup`)"
_END: Final = "# <<< skvaller: end"
_UNENDED: Final = "# The file had no final newline."
_BLOCK: Final = re.compile(
    rf"{re.escape(BEGIN)}\r?\n(?P<unended>{re.escape(_UNENDED)}\r?\n)?(?:# before: (?P<before>.*\n))?"
    rf"(?P<header>\[.*\n)?[ \t]*config_path\b.*\n{_END}(?:\r?\n|\Z)"
)
_KEY_FOLLOWS: Final = re.compile(r"(?:[ \t\r]*(?:#.*)?\n)*[ \t]*[^\s#\[]")
_SETTING: Final = re.compile(r"\s*config_path\s*=")
_REGISTRY_HEADER: Final = re.compile(r"\ufeff?\s*\[.*\bregistry\W*\]")


@dataclass(frozen=True, slots=True)
class Edit:
    """Puts the lines `new` in place of the line `old`, which may be empty, between `head` and `tail` of a file.

    `instruction` tells an operator where `new` goes.
    """

    file: Path
    instruction: str
    head: str
    old: str
    new: str
    tail: str

    def marked(self) -> str:
        """Return the file's new text, with the comments from which `without_edit` restores the old text."""
        head, old = (text if text[-1:] in {"", "\n"} else f"{text}\n" for text in (self.head, self.old))
        unended = "" if (head, old) == (self.head, self.old) else f"{_UNENDED}\n"
        before = f"# before: {old}" if old else ""
        return f"{head}{BEGIN}\n{unended}{before}{self.new}\n{_END}\n{self.tail}"


def find_edit(texts: Mapping[Path, str], version: Version, config_path: Path) -> Edit | None:
    """Return an edit of one file in `texts`, which has the main file and then its imports.

    The result is None for an unusual layout, such as an inline table. Raises one of `TOML_ERRORS`.
    """
    documents = [(path, parse_toml(text)) for path, text in texts.items()]
    tables = (registry_table(documents, version), IMAGES)
    edits = (edit for path, text in texts.items() for edit in _edits(path, text, config_path, tables))
    return next((edit for edit in edits if _works(edit, documents, version, config_path)), None)


def without_edit(text: str) -> str:
    """Undo `Edit.marked`, and keep later edits. Raises `FileTextError` if the marked lines were changed."""
    if BEGIN not in text:
        return text
    block = _BLOCK.search(text)
    if block is None:
        raise FileTextError("the lines that Skvaller marked were edited; remove its comments and config_path by hand")
    head = text[: block.start()] + (block["before"] or "")
    tail = text[block.end() :]
    if block["header"] and _KEY_FOLLOWS.match(tail):  # the operator has added keys to our table
        head += block["header"]
    return head.removesuffix("\n") if block["unended"] and not tail else head + tail


def _edits(file: Path, text: str, config_path: Path, tables: Sequence[str]) -> Iterator[Edit]:
    setting = f"  config_path = {value_text(str(config_path))}"
    for number, found in enumerate(re.finditer(r".*\n?", text), 1):
        head = text[: found.start()]
        line = found[0]
        tail = text[found.end() :]
        if _SETTING.match(line):
            yield Edit(file, f"Replace line {number} of {file} with this", head, line, setting, tail)
        elif _REGISTRY_HEADER.match(line):
            yield Edit(file, f"Insert this below line {number} of {file}", head + line, "", setting, tail)
    for table in tables:
        new = f"[plugins.{key_text(table)}.registry]\n{setting}"
        yield Edit(file, f"Add this to the end of {file}", text, "", new, "")


def _works(edit: Edit, documents: Sequence[tuple[Path, Table]], version: Version, config_path: Path) -> bool:
    """Whether an edit sets `config_path`, and keeps the other settings."""
    try:
        edited = [(path, parse_toml(edit.marked()) if path == edit.file else each) for path, each in documents]
    except TOML_ERRORS:
        return False
    before = effective(documents, version)
    after = effective(edited, version)
    # `is_default` and `misplaced` describe where `config_path` is set, so the edit may change them too.
    expected = replace(before, config_path=after.config_path, is_default=False, misplaced=after.misplaced)
    # In containerd 1, a new table in a later file would replace all settings of the plugin.
    old, new = (whole_plugin(each, version, config_path) for each in (documents, edited))
    return ":".join(map(str, after.config_path)) == str(config_path) and after == expected and old == new
