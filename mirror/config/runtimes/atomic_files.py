"""Changes configuration files that belong to other programs, atomically, and reports a result for each file.

A replaced file keeps its mode and owner by default, and a new directory appears together with its file. A killed
process can leave temporary files whose names start with `TEMPORARY_PREFIX`. The next run removes them with `sweep`.

A *rehearsal* is a dry run: inside `with rehearsal():`, these functions write nothing.
"""

import os
import secrets
import shutil
import stat
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Final

from mirror.core.paths import exists, is_dir

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

FILE_BYTES_MAX: Final = 1024 * 1024
"""The size of the largest file that is read. A larger file is unlikely to be a configuration file."""
TEMPORARY_PREFIX: Final = ".skvaller-new-"
_REHEARSED: Final = ContextVar("rehearsed", default=False)


class FileTextError(ValueError):
    """A file's text cannot be understood or safely edited. The message says why."""


class Action(Enum):
    """What happened to a file.

    Four values mean that a change was not made:

    - `UNCHANGED`: there was nothing to do.
    - `SKIPPED`: a change was deliberately not made, for example because the operator has edited the file.
    - `LEFT`: a file was deliberately not removed or restored.
    - `FAILED`: an error prevented the change.
    """

    CREATED = "created"
    CHANGED = "changed"
    UNCHANGED = "unchanged"
    RESTORED = "restored"
    REMOVED = "removed"
    SKIPPED = "skipped"
    LEFT = "left"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class Change:
    """What happened to the file at `path`. `detail` gives the reason if it is not obvious."""

    path: Path
    action: Action
    detail: str = ""

    @property
    def failed(self) -> bool:
        """Whether the file could not be changed as intended, and needs the operator's attention."""
        return self.action is Action.FAILED

    def __str__(self) -> str:
        return f"{self.action.value}: {self.path}" + (f" ({self.detail})" if self.detail else "")


@contextmanager
def rehearsal(*, on: bool = True) -> Iterator[None]:
    """Make the block a dry run, in which no file is written. With `on=False`, files are written as usual."""
    token = _REHEARSED.set(on)
    try:
        yield
    finally:
        _REHEARSED.reset(token)


def is_rehearsed() -> bool:
    """Whether this is a dry run. Code that writes without `replace`, `create` or `remove` must check it."""
    return _REHEARSED.get()


def read(file: Path) -> str | None:
    """Return a file's text with its line endings unchanged, or None if it does not exist.

    Raises `FileTextError` if the file is too large or not UTF-8, and `OSError` if it cannot be read.
    """
    try:
        with file.open("rb") as opened:
            data = opened.read(FILE_BYTES_MAX + 1)
    except FileNotFoundError:
        return None
    if len(data) > FILE_BYTES_MAX:
        raise FileTextError(f"it has more than {FILE_BYTES_MAX} bytes")
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise FileTextError("it is not UTF-8") from None


def replace(file: Path, text: str | bytes, mode: int | None = None) -> None:
    """Write a file atomically: a reader sees the old text or the new one, also after a power cut.

    Without `mode`, an existing file keeps its owner and mode. With `mode`, it gets that mode and belongs to this
    process's user. The temporary file never has wider permissions than the result.
    """
    if is_rehearsed():
        return
    temporary = _temporary(file)
    before = file.stat() if mode is None and exists(file) else None
    permissions = stat.S_IMODE(before.st_mode) if before else mode
    try:
        descriptor = os.open(
            temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666 if permissions is None else permissions
        )
        with os.fdopen(descriptor, "wb") as written:
            if before:
                os.fchown(descriptor, before.st_uid, before.st_gid)
            if permissions is not None:
                os.fchmod(descriptor, permissions)
            written.write(text.encode() if isinstance(text, str) else text)
            written.flush()
            os.fsync(written.fileno())
        temporary.replace(file)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def create(file: Path, text: str) -> None:
    """Write a new file. Missing directories appear together with it, and are never seen empty.

    All users can read them whatever the umask, because podman fails every pull at a file that it cannot read.
    """
    if is_rehearsed():
        return
    missing = missing_directories(file)
    if not missing:
        replace(file, text, 0o644)
        return
    top = missing[-1]
    temporary = _temporary(top)
    try:
        inside = temporary / file.relative_to(top)
        inside.parent.mkdir(parents=True)
        replace(inside, text, 0o644)
        for directory in inside.parents[: len(missing)]:
            directory.chmod(0o755)
        temporary.rename(top)
    except BaseException:
        shutil.rmtree(temporary, ignore_errors=True)
        raise


def remove(file: Path, directories: int) -> None:
    """Remove a file, together with up to `directories` levels of its parent directories, in one atomic step.

    A parent directory is removed only if it contains nothing else.
    """
    if is_rehearsed():
        return
    # Find the outermost of these directories that holds only the path to `file`. One rename then hides all of it.
    for directory in reversed(file.parents[:directories]):
        if all(entry == file or entry in file.parents for entry in directory.rglob("*")):
            temporary = _temporary(directory)
            directory.rename(temporary)
            shutil.rmtree(temporary, ignore_errors=True)
            return
    file.unlink()


def _temporary(path: Path) -> Path:
    return path.with_name(f"{TEMPORARY_PREFIX}{secrets.token_hex(8)}")


def guarded(file: Path, work: Callable[[], Change]) -> Change:
    """Call `work`, which changes `file`. Turn a `FileTextError` or `OSError` into a failed `Change`."""
    try:
        return work()
    except FileTextError as error:
        return Change(file, Action.FAILED, str(error))
    except OSError as error:
        return Change(file, Action.FAILED, reason(error))


def reason(error: OSError) -> str:
    """The operating system's message for an error."""
    return error.strerror or str(error)


def missing_directories(file: Path) -> list[Path]:
    """The file's parent directories that do not exist, innermost first."""
    return [directory for directory in file.parents if not exists(directory)]


def sweep(root: Path, files: Iterable[Path]) -> list[Change]:
    """Remove the temporary files that interrupted runs left in `root`, in its parents, and next to `files`."""
    changes = []
    for directory in sorted({root, *root.parents, *(file.parent for file in files)}):
        for leftover in sorted(directory.glob(f"{TEMPORARY_PREFIX}*")):
            if is_rehearsed():
                pass
            elif is_dir(leftover):
                shutil.rmtree(leftover, ignore_errors=True)
            else:
                leftover.unlink(missing_ok=True)
            changes.append(Change(leftover, Action.REMOVED, "left by an interrupted run"))
    return changes
