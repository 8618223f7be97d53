"""Tells an operator how to edit containerd's configuration so that it reads hosts.toml files."""

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.config.runtimes.containerd_config import conflict, file_version, registry_table
from mirror.config.runtimes.containerd_edit import find_edit
from mirror.config.runtimes.toml_text import key_text, value_text
from mirror.config.settings.toml_lines import TOML_ERRORS

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from mirror.config.runtimes.containerd_config import Table, Version

RESTART: Final = "and restart containerd (running containers are not affected)"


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
    with suppress(OSError, *TOML_ERRORS):
        if edit := find_edit({path: path.read_bytes().decode() for path, _ in documents}, version, config_path):
            return f"{edit.instruction}, {RESTART}:\n\n{edit.new}"
    # No simple edit works for an unusual layout, such as an inline table, so the instruction names no line.
    files = " or ".join(str(path) for path, _ in documents)
    return f"Set {setting} in the existing table {_header(table)} in {files}, {RESTART}."


def _header(table: str) -> str:
    return f"[plugins.{key_text(table)}.registry]"
