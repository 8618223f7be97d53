"""Records which files `skvaller install` created, so that `skvaller uninstall` removes those and not the operator's.

The *record* is a JSON file. For each installed file, it has a *fingerprint* (a hash, or a link's target) of every
version that was written. The record is saved before the file changes, so an interrupted run can be repeated or undone.
If a file's fingerprint is not in the record, someone else created or edited the file. Such a file is not removed, and
is replaced only on request.

The record also has *notes*: other data that a later run needs. Notes can contain passwords, so only root can read the
record.

In a dry run (`is_rehearsed`), the methods report their changes without making them.
"""

import hashlib
import json
import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from mirror.config.runtimes.atomic_files import Action, Change, FileTextError, guarded, is_rehearsed, remove, replace
from mirror.core.paths import exists

if TYPE_CHECKING:
    from collections.abc import Mapping

SECRET_MODE: Final = 0o600
MODE: Final = 0o644
_LINK: Final = "-> "


class Record:
    """Writes and removes the installed files, and tracks them in the record at `path`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._fingerprints, self._notes = _load(path)

    @property
    def files(self) -> list[Path]:
        """All recorded files, the newest first."""
        return [Path(name) for name in reversed(self._fingerprints)]

    def is_ours(self, path: Path) -> bool:
        """Whether the file is unchanged since `skvaller install` wrote it."""
        return fingerprint(path) in self._fingerprints.get(str(path), ())

    def note(self, name: str) -> Mapping[str, Any]:
        """Return the note that `remember` stored under this name, or an empty one."""
        return self._notes.get(name, {})

    def remember(self, name: str, note: Mapping[str, Any]) -> None:
        """Store a note, which must be serializable as JSON."""
        if note != self.note(name):
            self._notes[name] = dict(note)
            self._save()

    def write(self, path: Path, text: str | bytes, mode: int = MODE, *, over_changes: bool = False) -> Change:
        """Write a file and record it. If the file exists, the result depends on what it has:

        - The same text: it is neither written nor recorded.
        - A recorded version: it is replaced, and the new version is recorded too.
        - Text from someone else: the result is a failure. With `over_changes`, the file is replaced but not recorded,
          so that `skvaller uninstall` keeps it.

        A new file gets `mode`. An existing file loses the permissions that `mode` lacks, and gains none.
        """
        data = text.encode() if isinstance(text, str) else text
        return guarded(path, partial(self._write, path, data, mode, over_changes=over_changes))

    def link(self, path: Path, target: Path) -> Change:
        """Create a symbolic link, unless the path already exists."""
        return guarded(path, partial(self._link, path, target))

    def remove(self, path: Path) -> Change | None:
        """Remove an installed file, unless it was edited. Returns None if it does not exist."""
        if fingerprint(path) is None:
            return None
        if not self.is_ours(path):
            return Change(path, Action.LEFT, "it was changed after the installation")
        return guarded(path, partial(self._remove, path))

    def forget(self) -> None:
        """Remove the record itself, and the directories `skvaller` and `docker.service.d` if they are now empty."""
        if is_rehearsed():
            return
        self.path.unlink(missing_ok=True)
        for directory in {self.path.parent, *(file.parent for file in self.files)}:
            if directory.name in {"skvaller", "docker.service.d"}:
                with suppress(OSError):  # it is not empty, or already gone
                    directory.rmdir()

    def _write(self, path: Path, data: bytes, mode: int, *, over_changes: bool) -> Change:
        existing = fingerprint(path)
        new = hashlib.sha256(data).hexdigest()
        if existing == new:
            return self._restrict_mode(path, mode)
        ours = existing is None or self.is_ours(path)
        if not ours and not over_changes:
            raise FileTextError("it exists, and `skvaller install` did not write it: move it away and try again")
        if ours:
            self._record_fingerprint(path, new)
        if exists(path):
            self._restrict_mode(path, mode)
            replace(path, data)
        else:
            _write_with_parents(path, data, mode)
        return Change(path, Action.CREATED if existing is None else Action.CHANGED)

    def _restrict_mode(self, path: Path, mode: int) -> Change:
        """Remove the permissions that `mode` lacks."""
        now = path.stat().st_mode & 0o777
        if not now & ~mode:
            return Change(path, Action.UNCHANGED)
        if not is_rehearsed():
            if mode == SECRET_MODE:  # the service lacks the capability to read another user's private file
                os.chown(path, os.geteuid(), -1)
            path.chmod(now & mode)
        return Change(path, Action.CHANGED, f"mode {now & mode:04o}")

    def _link(self, path: Path, target: Path) -> Change:
        if fingerprint(path) == f"{_LINK}{target}":
            return Change(path, Action.UNCHANGED)
        if os.path.lexists(path):
            return Change(path, Action.SKIPPED, "another file exists there")
        if not is_rehearsed():
            self._record_fingerprint(path, f"{_LINK}{target}")
            _make_directories(path)
            path.symlink_to(target)
        return Change(path, Action.CREATED, f"a link to {target}")

    def _remove(self, path: Path) -> Change:
        remove(path, 0)
        return Change(path, Action.REMOVED)

    def _record_fingerprint(self, path: Path, mark: str) -> None:
        """Record a fingerprint, before the file is written."""
        marks = self._fingerprints.setdefault(str(path), [])
        if mark not in marks:
            marks.append(mark)
        self._save()

    def _save(self) -> None:
        _write_with_parents(
            self.path, json.dumps({"files": self._fingerprints, "notes": self._notes}, indent=2) + "\n", SECRET_MODE
        )


def fingerprint(path: Path) -> str | None:
    """Return a file's SHA-256 hash or a link's target, or None if the path does not exist."""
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
    """Create the missing parent directories of a file, readable by all users regardless of root's umask."""
    for directory in reversed([each for each in file.parents if not exists(each)]):
        directory.mkdir(exist_ok=True)
        directory.chmod(0o755)


def _write_with_parents(path: Path, text: str | bytes, mode: int) -> None:
    if not is_rehearsed():
        _make_directories(path)
    replace(path, text, mode)
