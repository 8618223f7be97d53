"""Interprets containerd's `config_path`: the directories of hosts.toml files, and which one applies to a registry.

`config_path` is a list of directories separated by colons. containerd has two components that pull images, and they
read this list differently:

- The CRI plugin stops at the first directory that has a subdirectory for the registry or a `_default`. So a `_default`
  hides the registries in later directories.
- The transfer service, which pulls since containerd 2.1, does not split the list. It takes
  `/etc/containerd/certs.d:/etc/docker/certs.d` for a single path, in which one directory is named `certs.d:`. So it
  finds no hosts.toml at all until that path is created (`mirror.config.runtimes.combined_dir`).

Source: containerd, core/remotes/docker/config/hosts.go (`HostDirFromRoot`), internal/cri/server/images/image_pull.go
(`hostDirFromRoots`), core/transfer/registry/registry.go.
"""

from pathlib import Path
from typing import TYPE_CHECKING, Final

from mirror.core.paths import exists, is_dir

if TYPE_CHECKING:
    from collections.abc import Sequence

FILE_NAME: Final = "hosts.toml"
DEFAULT_DIRECTORY: Final = "_default"


def split(config_path: Path) -> tuple[Path, ...]:
    """The directories that a `config_path` names, in their order."""
    return tuple(Path(part).absolute() for part in str(config_path).split(":") if part)


def registries_in(root: Path) -> list[str]:
    """The sorted names of the directories in `root`, without hidden ones; empty if it does not exist.

    Raises `OSError` if it cannot be read.
    """
    if not exists(root):
        return []
    return sorted(entry.name for entry in root.iterdir() if is_dir(entry) and not entry.name.startswith("."))


def in_force(roots: Sequence[Path]) -> dict[str, Path]:
    """Map each registry name, and `_default`, to the directory that the CRI plugin reads for it.

    Raises `OSError` if one of `roots` cannot be read.
    """
    found: dict[str, Path] = {}
    for root in roots:
        for name in registries_in(root):
            found.setdefault(name, root / name)
        if DEFAULT_DIRECTORY in found:
            break
    return found
