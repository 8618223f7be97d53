"""Makes containerd read hosts.toml files, by adding a *drop-in*: a small imported file that sets `config_path`.

The drop-in is in `conf.d` beside containerd's main configuration file. The main file gets an `imports` line between two
marker comments, unless it already imports the drop-in. `disable` undoes that edit byte for byte. containerd reads both
files only when it starts.

The drop-in must not change any other setting, which takes two precautions:

- containerd 2 reads all files as if they had the newest format `version` among them. So the drop-in declares the same
  version as the main file.
- containerd 1 takes a plugin's whole table from the last file that has that table. So for containerd 1, the drop-in
  repeats the operator's settings for the CRI plugin. Calling `enable` again updates the repeated settings.

Three parameters recur:

- `documents` are the main file and then its imports, each as a path with its parsed content.
- `others` are the `documents` without the drop-in.
- `version` is containerd's release, such as (2, 0). It is not the format version, which `file_version` returns.
"""

from __future__ import annotations

import os
import re
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from mirror.config.runtimes.atomic_files import (
    Action,
    Change,
    FileTextError,
    create,
    guarded,
    is_rehearsed,
    missing_directories,
    read,
    remove,
    replace,
)
from mirror.config.runtimes.containerd_config import (
    IMAGES,
    OLDER,
    OLDEST,
    ConfigFileError,
    effective,
    is_imported,
    load,
)
from mirror.config.runtimes.toml_text import key_text, value_text
from mirror.config.settings.toml_lines import TOML_ERRORS, parse_toml
from mirror.core.plain_text import BYTE_ORDER_MARK

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.config.runtimes.containerd_config import Table, Version

NAME: Final = "conf.d/zz-skvaller.toml"
"""The drop-in's path, relative to the main file's directory. The name sorts last, so that it takes precedence."""
_MADE: Final = "# Made by `skvaller configure --enable`, made-directories="
_BEGIN: Final = "# >>> skvaller >>> (taken out by `skvaller cleanup`)\n"
_END: Final = "# <<< skvaller <<<\n"
_WAS: Final = "# before: "
_BLOCK = re.compile(re.escape(_BEGIN) + r"(?:# before: (?P<before>[^\n]*\n))?[^#]*" + re.escape(_END))
_IMPORTS = re.compile(r"^imports[ \t]*=[ \t]*\[[^\]\n]*\][ \t]*(?:#[^\n]*)?\r?(?:\n|\Z)", re.MULTILINE)
_OUR_IMPORT = re.compile(r"^[^#\n]*" + re.escape(NAME), re.MULTILINE)
"""Matches a line that names the drop-in outside a comment."""


def lines_to_add(documents: Sequence[tuple[Path, Table]], version: Version, config_path: Path) -> str:
    """Return the TOML table that sets `config_path`, for a file that does not have that table yet.

    `mirror.config.runtimes.containerd_advice` also handles files that have the table.
    """
    table = registry_table(documents, version)
    return f'[plugins.{key_text(table)}.registry]\n  config_path = "{config_path}"\n'


def enable(file: Path, documents: Sequence[tuple[Path, Table]], version: Version, config_path: Path) -> list[Change]:
    """Write the drop-in, make the main `file` import it, and return the changes.

    Afterwards the files are read again, to check that the drop-in has an effect. It has none if a later import
    overrides it, for example. The result is then a failure, and a drop-in that this call created is removed again.
    """
    drop_in = file.parent / NAME
    others = [(path, document) for path, document in documents if path != drop_in]
    written = guarded(drop_in, partial(_write, drop_in, others, version, config_path))
    if written.failed:
        return [written]
    imported = guarded(file, partial(_import, file, drop_in, others, version))
    if imported.failed or is_rehearsed() or not (reason := _why_no_effect(file, version, config_path)):
        return [written, imported]
    if written.action is Action.CREATED:
        disable(file)
    return [Change(drop_in, Action.FAILED, reason)]


def is_enabled(file: Path) -> bool:
    """Whether a file exists at the drop-in's path, for the main `file`."""
    return (file.parent / NAME).exists()


def disable(file: Path) -> list[Change]:
    """Undo `enable`, and return the changes and failures.

    The drop-in stays if its import cannot be removed, because containerd does not start without a file that it imports.
    """
    drop_in = file.parent / NAME
    changes = [guarded(file, partial(_remove_import, file))]
    if not changes[0].failed:
        changes.append(guarded(drop_in, partial(_remove, drop_in)))
    elif os.path.lexists(drop_in):
        changes.append(Change(drop_in, Action.LEFT, f"run `skvaller cleanup` once {file} does not import it"))
    return [change for change in changes if change.action is not Action.UNCHANGED]


def _why_no_effect(file: Path, version: Version, config_path: Path) -> str:
    """Why containerd would not use `config_path` with the files as they are now; empty if it would."""
    try:
        documents = load(file, version)
    except ConfigFileError as error:
        return str(error)
    wanted = tuple(Path(path) for path in str(config_path).split(":") if path)
    # Name the last file that changes the setting. `results[i]` is the setting after reading the files up to index i.
    results = [effective(documents[: count + 1], version).config_path for count in range(len(documents))]
    if results[-1] == wanted:
        return ""
    last = max((index for index in range(1, len(results)) if results[index] != results[index - 1]), default=0)
    return (
        f"{documents[last][0]} overrides it; set config_path = {value_text(str(config_path))} in "
        f"[plugins.{key_text(registry_table(documents, version))}.registry] of that file and restart containerd"
    )


def file_version(documents: Sequence[tuple[Path, Table]], version: Version) -> int:
    """Return the format `version` of the main file, or 0 if it declares none.

    If the file does not exist, return the version that a new file should declare.
    """
    if not documents:
        return 3 if version >= (2, 0) else 2
    return int(documents[0][1].get("version") or 0)


def registry_table(documents: Sequence[tuple[Path, Table]], version: Version) -> str:
    """Return the name of the plugin whose `registry` table this containerd reads in these files."""
    format_version = file_version(documents, version)
    if version >= (2, 0):
        return OLDER if format_version == 2 else IMAGES
    return OLDER if format_version >= 2 else OLDEST


def conflict(documents: Sequence[tuple[Path, Table]], version: Version) -> str:
    """Return a message about settings that the operator must remove before `config_path` can be set, or ""."""
    registries = _whole_plugin(documents, version)["registry"].get("configs") or {}
    if effective(documents, version).has_mirrors or any((each or {}).get("tls") for each in registries.values()):
        return (
            "containerd's configuration has `mirrors` or `configs` with `tls` for registries, and does not serve pods "
            "when config_path is set as well: move them to hosts.toml files first"
        )
    return ""


def _whole_plugin(documents: Sequence[tuple[Path, Table]], version: Version) -> dict[str, Any]:
    """Return the CRI plugin's table that the drop-in must repeat.

    For containerd 2, which merges tables, the result has only an empty `registry`.
    """
    table = registry_table(documents, version)
    plugin: dict[str, Any] = {"registry": {}}
    if version < (2, 0):
        # The last file that has the plugin's table wins.
        for _, document in documents:
            plugin = {"registry": {}} | ((document.get("plugins") or {}).get(table) or plugin)
    return plugin


def _write(drop_in: Path, others: Sequence[tuple[Path, Table]], version: Version, config_path: Path) -> Change:
    """Create or update the drop-in. Raises `FileTextError` if the file is not the agent's, or on a `conflict`."""
    old = read(drop_in)
    if old is not None and not old.startswith(_MADE):
        raise FileTextError("the file exists and Skvaller did not write it; move it away")
    if reason := conflict(others, version):
        raise FileTextError(reason)
    table, plugin = registry_table(others, version), _whole_plugin(others, version)
    plugin["registry"] = plugin["registry"] | {"config_path": str(config_path)}
    # The drop-in's first line records how many directories were created for it, so that `disable` can remove them. A
    # rewrite keeps that number.
    made_directories = old.removeprefix(_MADE).partition(".")[0] if old else len(missing_directories(drop_in))
    format_version = file_version(others, version)
    new = "".join(
        [
            f"{_MADE}{made_directories}.\n# It is replaced as a whole, and goes with `skvaller cleanup`.\n",
            "# containerd 1 forgets what other files say of this plugin, so that is repeated.\n" * (version < (2, 0)),
            f"version = {format_version}\n" * bool(format_version),
            f"[plugins.{key_text(table)}]\n",
            *(f"  {key_text(key)} = {value_text(value)}\n" for key, value in plugin.items()),
        ]
    )
    if new == old:
        return Change(drop_in, Action.UNCHANGED)
    (create if old is None else replace)(drop_in, new)
    return Change(drop_in, Action.CREATED if old is None else Action.CHANGED)


def _import(file: Path, drop_in: Path, others: Sequence[tuple[Path, Table]], version: Version) -> Change:
    """Make the main `file` import the drop-in, and create that file if it is missing.

    The new `imports` line stands between the marker comments. An old `imports` line is kept there as a comment, from
    which `_remove_import` restores it. Raises `FileTextError` if the edit is not safe, for example because the old list
    spans several lines.
    """
    text = read(file)
    if text is None:
        create(file, f"{_BEGIN}version = {file_version((), version)}\nimports = [{value_text(str(drop_in))}]\n{_END}")
        return Change(file, Action.CREATED)
    original = _parse(text)
    imports = [str(each) for each in original.get("imports") or ()]
    if is_imported(drop_in, file, imports, version):
        return Change(file, Action.UNCHANGED)
    line = _IMPORTS.search(text)
    if "imports" in original and (line is None or "\n" not in line[0]):
        raise FileTextError(f"add {value_text(str(drop_in))} to its `imports`")
    new_line = f"imports = {value_text([*imports, str(drop_in)])}\n"
    if line is None:
        mark = BYTE_ORDER_MARK if text.startswith(BYTE_ORDER_MARK) else ""
        new = f"{mark}{_BEGIN}{new_line}{_END}{text.removeprefix(mark)}"
    else:
        new = text[: line.start()] + f"{_BEGIN}{_WAS}{line[0]}{new_line}{_END}" + text[line.end() :]
    if _parse(new) != {**original, "imports": [*imports, str(drop_in)]}:
        raise FileTextError(f"add {value_text(str(drop_in))} to its `imports`")
    replace(file, new)
    return Change(file, Action.CHANGED)


def _remove_import(file: Path) -> Change:
    text = read(file)
    if text is None or not (_BEGIN in text or _OUR_IMPORT.search(text)):
        return Change(file, Action.UNCHANGED)
    block = _BLOCK.search(text)
    if block is None:  # the operator added the import, or has edited the markers
        raise FileTextError(f"remove the import of {NAME}, and any comments that mark it, by hand")
    rest = text[: block.start()] + (block["before"] or "") + text[block.end() :]
    # The block has a `version` line if `_import` created the main file. If nothing was added since, delete the file.
    if not rest and "version" in block[0]:
        remove(file, 0)
        return Change(file, Action.REMOVED)
    replace(file, rest)
    return Change(file, Action.RESTORED)


def _remove(drop_in: Path) -> Change:
    text = read(drop_in)
    if text is None or not text.startswith(_MADE):
        return Change(drop_in, Action.UNCHANGED)
    made_directories = text.removeprefix(_MADE).partition(".")[0]
    remove(drop_in, int(made_directories) if made_directories.isdecimal() and len(made_directories) < 4 else 0)
    return Change(drop_in, Action.REMOVED)


def _parse(text: str) -> dict[str, Any]:
    try:
        return parse_toml(text)
    except TOML_ERRORS as error:
        raise FileTextError(f"it is not valid TOML: {error}") from None
