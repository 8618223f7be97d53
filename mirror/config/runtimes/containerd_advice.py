"""Tells an operator how to edit containerd's configuration so that it reads hosts.toml files.

The setting for that is `config_path`, in the CRI plugin's `registry` table. No fixed instruction fits every node. The
table may exist already, and containerd does not start if it appears twice. The table's name depends on the versions of
containerd and of the file, and an imported file can override the table. So this module tries the possible edits in
memory, and recommends the first one that sets `config_path` and keeps the other settings for pulls.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mirror.config.runtimes.containerd_config import IMAGES, effective
from mirror.config.runtimes.containerd_drop_in import conflict, file_version, registry_table
from mirror.config.runtimes.toml_text import key_text, value_text
from mirror.config.settings.toml_lines import TOML_ERRORS, parse_toml

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from mirror.config.runtimes.containerd_config import Table, Version

RESTART: Final = "and restart containerd (running containers are not affected)"

_SETTING: Final = re.compile(r"\s*config_path\s*=")
_REGISTRY_HEADER: Final = re.compile(r"\s*\[.*\bregistry\W*\]")


def advise(file: Path, documents: Sequence[tuple[Path, Table]], version: Version, config_path: Path) -> str:
    """Return an instruction for the operator on how to set `config_path`.

    Lines that the operator should copy follow the instruction after an empty line. `documents` are `file` and its
    imports, as `mirror.config.runtimes.containerd_config.load` returns them. The list is empty if `file` does not
    exist.
    """
    if reason := conflict(documents, version):
        return f"{reason}. Then run this check again."
    setting = f"config_path = {value_text(str(config_path))}"
    table = registry_table(documents, version)
    if not documents:
        lines = f"version = {file_version(documents, version)}\n{_header(table)}\n  {setting}"
        return f"Create {file} with these lines, {RESTART}:\n\n{lines}"
    for index, (path, _) in enumerate(documents):
        for instruction, text in _edits(path, setting, [table, IMAGES]):
            if _works(documents, index, text, version, config_path):
                return instruction
    # No simple edit works for an unusual layout, such as an inline table, so the instruction names no line.
    files = " or ".join(str(path) for path, _ in documents)
    return f"Set {setting} in the existing table {_header(table)} in {files}, {RESTART}."


def _edits(file: Path, setting: str, tables: Sequence[str]) -> Iterator[tuple[str, str]]:
    """The ways to put the setting into a file, each as an instruction and the resulting text."""
    try:
        lines = file.read_bytes().decode().split("\n")
    except (OSError, ValueError):
        return
    for number, line in enumerate(lines, 1):
        if _SETTING.match(line):
            edited = [*lines[: number - 1], setting, *lines[number:]]
            yield f"Replace line {number} of {file} with this, {RESTART}:\n\n  {setting}", "\n".join(edited)
        elif _REGISTRY_HEADER.match(line):
            edited = [*lines[:number], setting, *lines[number:]]
            yield f"Insert this below line {number} of {file}, {RESTART}:\n\n  {setting}", "\n".join(edited)
    for table in tables:
        added = f"{_header(table)}\n  {setting}"
        yield f"Add this to the end of {file}, {RESTART}:\n\n{added}", "\n".join([*lines, added])


def _works(documents: Sequence[tuple[Path, Table]], index: int, text: str, version: Version, config_path: Path) -> bool:
    """Whether replacing `documents[index]` with `text` sets `config_path` and keeps the other settings for pulls."""
    edited = list(documents)
    try:
        edited[index] = (documents[index][0], parse_toml(text))
    except TOML_ERRORS:
        return False
    before, after = effective(documents, version), effective(edited, version)
    # `is_default` and `misplaced` describe where `config_path` is set, so the edit may change them too.
    expected = replace(before, config_path=after.config_path, is_default=False, misplaced=after.misplaced)
    return ":".join(map(str, after.config_path)) == str(config_path) and after == expected


def _header(table: str) -> str:
    return f"[plugins.{key_text(table)}.registry]"
