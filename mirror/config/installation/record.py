"""Which files of this machine `skvaller install` made, so that `skvaller uninstall` takes away those and no others.

The record has a fingerprint of each text that was written to a file. It is kept before the file changes, so a run that
was interrupted can be repeated or undone. A file whose fingerprint is not in the record was made or changed by somebody
else: it is neither replaced nor removed. *Notes* hold what else a later run must know. They can contain passwords, so
only root can read the record.
"""

from __future__ import annotations

import hashlib
import json
import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from mirror.config.runtimes.atomic_files import Action, Change, FileTextError, guarded, is_rehearsed, remove, replace

if TYPE_CHECKING:
    from collections.abc import Mapping

SECRET_MODE: Final = 0o600
MODE: Final = 0o644
_LINK: Final = "-> "


class Record:
    """The files of ours, by the record at `path`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._made, self._notes = _load(path)

    @property
    def files(self) -> list[Path]:
        """All that were made, the last first."""
        return [Path(name) for name in reversed(self._made)]

    def is_ours(self, path: Path) -> bool:
        """Whether the file is as it was written here."""
        return fingerprint(path) in self._made.get(str(path), ())

    def note(self, name: str) -> Mapping[str, Any]:
        """What `remember` stored under that name; empty if nothing."""
        return self._notes.get(name, {})

    def remember(self, name: str, note: Mapping[str, Any]) -> None:
        """Store a note, which must fit into JSON."""
        if note != self.note(name):
            self._notes[name] = dict(note)
            self._save()

    def write(self, path: Path, text: str | bytes, mode: int = MODE, *, over_changes: bool = False) -> Change:
        """Write a file. One that somebody else changed is replaced only `over_changes`, and then stays theirs.

        An existing file keeps its owner, and loses the permissions that `mode` lacks. It never gains any.
        """
        data = text.encode() if isinstance(text, str) else text
        return guarded(path, partial(self._write, path, data, mode, over_changes=over_changes))

    def link(self, path: Path, target: Path) -> Change:
        """Make a symbolic link, unless something is there."""
        return guarded(path, partial(self._link, path, target))

    def remove(self, path: Path) -> Change | None:
        """Remove a file of ours; None when there is none. It is left when it is not as it was written."""
        if fingerprint(path) is None:
            return None
        if not self.is_ours(path):
            return Change(path, Action.LEFT, "it was changed after the installation")
        return guarded(path, partial(self._remove, path))

    def forget(self) -> None:
        """Remove the record itself, and the directories of ours that are empty by now."""
        if is_rehearsed():
            return
        self.path.unlink(missing_ok=True)
        for directory in {self.path.parent, *(file.parent for file in self.files)}:
            if directory.name in {"skvaller", "docker.service.d"}:
                with suppress(OSError):  # there is something else in it, or it is gone
                    directory.rmdir()

    def _write(self, path: Path, data: bytes, mode: int, *, over_changes: bool) -> Change:
        found, new = fingerprint(path), hashlib.sha256(data).hexdigest()
        if found == new:
            return self._close(path, mode)
        ours = found is None or self.is_ours(path)
        if not ours and not over_changes:
            raise FileTextError("it exists, and `skvaller install` did not write it: move it away and try again")
        if ours:
            self._note(path, new)
        if path.exists():
            self._close(path, mode)
            replace(path, data)
        else:
            _write_within(path, data, mode)
        return Change(path, Action.CREATED if found is None else Action.CHANGED)

    def _close(self, path: Path, mode: int) -> Change:
        """Remove the permissions that `mode` lacks."""
        now = path.stat().st_mode & 0o777
        if not now & ~mode:
            return Change(path, Action.UNCHANGED)
        if not is_rehearsed():
            path.chmod(now & mode)
        return Change(path, Action.CHANGED, f"mode {now & mode:04o}")

    def _link(self, path: Path, target: Path) -> Change:
        if fingerprint(path) == f"{_LINK}{target}":
            return Change(path, Action.UNCHANGED)
        if os.path.lexists(path):
            return Change(path, Action.SKIPPED, "another file exists there")
        if not is_rehearsed():
            self._note(path, f"{_LINK}{target}")
            _make_directories(path)
            path.symlink_to(target)
        return Change(path, Action.CREATED, f"a link to {target}")

    def _remove(self, path: Path) -> Change:
        remove(path, 0)
        return Change(path, Action.REMOVED)

    def _note(self, path: Path, mark: str) -> None:
        """Write down that this is ours, before it is there."""
        marks = self._made.setdefault(str(path), [])
        if mark not in marks:
            marks.append(mark)
        self._save()

    def _save(self) -> None:
        _write_within(self.path, json.dumps({"files": self._made, "notes": self._notes}, indent=2) + "\n", SECRET_MODE)


def fingerprint(path: Path) -> str | None:
    """What tells a file from others; None when there is none."""
    if path.is_symlink():
        return f"{_LINK}{path.readlink()}"
    try:
        return hashlib.sha256(path.read_bytes()).hexdigest()
    except FileNotFoundError:
        return None


def _load(path: Path) -> tuple[dict[str, list[str]], dict[str, dict[str, Any]]]:
    try:
        document = json.loads(path.read_bytes())
        files = {str(name): [str(mark) for mark in marks] for name, marks in document["files"].items()}
        return files, {name: dict(note) for name, note in document.get("notes", {}).items()}
    except FileNotFoundError:
        return {}, {}
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise FileTextError(f"{path} is not a record of `skvaller install`: move it away and try again") from error


def _make_directories(file: Path) -> None:
    """Make those that are missing above a file. Everybody can look into them, whatever root's umask is: the commands
    read the agent's port from the settings."""
    for directory in reversed([each for each in file.parents if not each.exists()]):
        directory.mkdir(exist_ok=True)
        directory.chmod(0o755)


def _write_within(path: Path, text: str | bytes, mode: int) -> None:
    if not is_rehearsed():
        _make_directories(path)
    replace(path, text, mode)
