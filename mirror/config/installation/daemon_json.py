"""Adds the agent to Docker's daemon.json as a mirror of Docker Hub, for engines that do not read hosts.toml.

JSON has no comments that could mark the added entry. So the installation record (`mirror.config.installation.record`)
keeps the entry, together with the file's previous text. To undo the change, that text is restored byte for byte. If the
file's settings have been edited in the meantime, only the entry is removed.
"""

import json
import os
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from mirror.config.runtimes.atomic_files import (
    Action,
    Change,
    create,
    guarded,
    missing_directories,
    read,
    remove,
    replace,
)
from mirror.config.runtimes.docker_config import MIRRORS, parse_daemon_json

if TYPE_CHECKING:
    from mirror.config.installation.record import Record

NOTE: Final = "daemon_json"
"""The name of this module's note in the installation record.

The note has the `file`, the added `mirror`, the file's text `before` the change (None if there was no file), and the
number of `directories` that had to be created for the file.
"""


def add_mirror(record: Record, file: Path, mirror: str) -> Change:
    """Put `mirror` first in `registry-mirrors`, unless the list already has it.

    If another URL was added earlier, call `remove_mirror` before this function.
    """
    real = Path(os.path.realpath(file))
    return guarded(real, partial(_add, record, real, mirror))


def added_mirror(record: Record) -> str:
    """Return the mirror that was added, or "" if there is none."""
    return str(record.note(NOTE).get("mirror", ""))


def remove_mirror(record: Record, *, keep_key: bool = False) -> Change | None:
    """Undo `add_mirror`. Returns None if there is nothing to undo.

    If `keep_key` is true, the key `registry-mirrors` stays in the file even if its list is now empty. A running Docker
    needs this: on a reload, it keeps the old value of a key that is missing. After Docker has reloaded, call this again
    without `keep_key` to restore the file completely.
    """
    if not (note := record.note(NOTE)):
        return None
    file = Path(note["file"])
    change = guarded(file, partial(_remove, record, file, keep_key=keep_key))
    if not change.failed and not keep_key:
        record.remember(NOTE, {})
    return change


def _add(record: Record, file: Path, mirror: str) -> Change:
    old = read(file)
    others = parse_daemon_json(old).get(MIRRORS) or []
    if mirror in (each.rstrip("/") for each in others):
        return Change(file, Action.UNCHANGED)
    note = {"file": str(file), "mirror": mirror, "before": old, "directories": len(missing_directories(file))}
    record.remember(NOTE, note)
    (create if old is None else replace)(file, _with_mirrors(old, [mirror, *others]))
    return Change(file, Action.CREATED if old is None else Action.CHANGED, f"{MIRRORS}: {mirror}")


def _remove(record: Record, file: Path, *, keep_key: bool) -> Change:
    note = record.note(NOTE)
    text = read(file)
    original = parse_daemon_json(note["before"])
    listed = parse_daemon_json(text).get(MIRRORS)
    if listed is None:
        return Change(file, Action.UNCHANGED)
    others = [each for each in listed if each.rstrip("/") != note["mirror"]]
    # An empty list is dropped with its key, unless the caller needs the key or the original file had it.
    new: str | None = _with_mirrors(text, others if others or keep_key or MIRRORS in original else None)
    # If nothing but our entry has changed in the settings, restore the original text with its formatting.
    if not keep_key and _with_mirrors(text, others) == _with_mirrors(note["before"], original.get(MIRRORS) or []):
        new = note["before"]  # None if there was no file, which is then removed
    elif listed and others == listed:
        new = text  # our entry is already gone, so the file is not reformatted
    if new == text:
        return Change(file, Action.UNCHANGED)
    if new is None:
        remove(file, note["directories"])
        return Change(file, Action.REMOVED)
    replace(file, new)
    return Change(file, Action.RESTORED)


def _with_mirrors(text: str | None, mirrors: list[str] | None) -> str:
    """Return the text with this list of mirrors. None removes the key."""
    document = parse_daemon_json(text) | {MIRRORS: mirrors}
    if mirrors is None:
        del document[MIRRORS]
    return json.dumps(document, indent=2) + "\n"
