"""Creates the directory that containerd's transfer service reads when `config_path` is a list.

containerd's setting `config_path` can list several directories of hosts.toml files, the *roots*, separated by colons.
Its transfer service, which pulls images, takes that list for a single path (`mirror.config.runtimes.certs_dirs`). The
directory at that path is called the *combined directory*. For `/a:/b`, it is `b` inside a directory named `a:`.

This module fills it with symbolic links, one for each registry and one for `_default`, which applies to all other
registries. Each link points to the directory that containerd's CRI plugin reads for that name, so that both components
use the same files.

The hidden file `MARK` shows that `skvaller configure` created the combined directory. If the operator created it,
`mirror.config.runtimes.containerd` does not call `link`, and configures it like another root.
"""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from mirror.config.runtimes.atomic_files import (
    Action,
    Change,
    create,
    guarded,
    is_rehearsed,
    missing_directories,
    read,
    remove,
)
from mirror.config.runtimes.certs_dirs import DEFAULT_DIRECTORY, in_force
from mirror.core.paths import exists, is_dir

if TYPE_CHECKING:
    from collections.abc import Sequence

MARK: Final = ".made-by-skvaller"
"""The file that marks the combined directory as ours. It also records how many directories were created."""
DETAIL: Final = "containerd's transfer service looks there"
"""The explanation that is printed with a change to the combined directory."""
_TEXT: Final = (
    "Links for containerd's transfer service, which takes config_path for the name of one directory. They are kept by\n"
    "`skvaller configure` and removed by `skvaller cleanup`.\nmade-directories="
)


def combined_path(roots: Sequence[Path]) -> Path:
    """Return the path of the combined directory, for a `config_path` that lists `roots`."""
    return Path(":".join(map(str, roots)))


def is_operator_made(roots: Sequence[Path]) -> bool:
    """Whether the operator created the combined directory."""
    directory = combined_path(roots)
    return len(roots) > 1 and is_dir(directory) and not exists(directory / MARK)


def link(roots: Sequence[Path]) -> Change:
    """Create the combined directory, or update its links.

    Call this only if `is_operator_made` is false, because it marks any existing directory as ours.
    """
    return guarded(combined_path(roots), partial(_link, roots))


def unlink(roots: Sequence[Path]) -> Change:
    """Undo `link`: remove the links, the mark, and the directories that `link` created and that are now empty.

    A combined directory that the operator created is not changed.
    """
    return guarded(combined_path(roots), partial(_unlink, combined_path(roots)))


def _link(roots: Sequence[Path]) -> Change:
    directory = combined_path(roots)
    wanted = in_force(roots)
    mark = directory / MARK
    if is_rehearsed():
        links = {each.name: each.readlink() for each in directory.glob("*") if each.is_symlink()}
        if not exists(mark):
            return Change(directory, Action.CREATED, DETAIL)
        return Change(directory, Action.UNCHANGED if links == wanted else Action.CHANGED, DETAIL)
    action = Action.UNCHANGED
    if not exists(mark):
        create(mark, f"{_TEXT}{len(missing_directories(mark))}\n")
        action = Action.CREATED
    for old in directory.iterdir():
        if old.is_symlink() and old.readlink() != wanted.get(old.name):
            old.unlink()
            action = Action.CHANGED if action is Action.UNCHANGED else action
    # `_default` comes last. Otherwise it would briefly apply to a registry whose own link is still missing.
    for name in sorted(wanted, key=lambda name: (name == DEFAULT_DIRECTORY, name)):
        new = directory / name
        if not new.is_symlink():
            new.symlink_to(wanted[name])
            action = Action.CHANGED if action is Action.UNCHANGED else action
    return Change(directory, action, DETAIL)


def _unlink(directory: Path) -> Change:
    mark = directory / MARK
    text = read(mark)
    if text is None:
        return Change(directory, Action.UNCHANGED)
    if is_rehearsed():
        return Change(directory, Action.REMOVED)
    for link in sorted(directory.iterdir(), key=lambda each: each.name != DEFAULT_DIRECTORY):
        if link.is_symlink():
            link.unlink()
    created = text.rpartition("=")[2].strip()
    remove(mark, int(created) if created.isdecimal() and len(created) < 4 else 0)
    return Change(directory, Action.REMOVED)
