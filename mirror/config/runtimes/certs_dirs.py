"""containerd's `config_path`: the directories of hosts.toml files, and which of them counts for a registry.

It is a list, separated by colons. Who pulls reads it in its own way:

- The CRI plugin goes through the list, and stops at the first directory that has the registry or `_default`. So a
  `_default` hides what later directories say of a registry.
- The transfer service, which pulls since containerd 2.1, takes the whole list for the name of one directory:
  `/etc/containerd/certs.d:/etc/docker/certs.d`, which lies in `/etc/containerd/certs.d:`. Nobody has that, so it finds
  no hosts.toml at all, until somebody makes it (`mirror.config.runtimes.combined_dir`).

Source: containerd, core/remotes/docker/config/hosts.go (`HostDirFromRoot`), internal/cri/server/images/image_pull.go
(`hostDirFromRoots`), core/transfer/registry/registry.go.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

FILE_NAME: Final = "hosts.toml"
DEFAULT_DIRECTORY: Final = "_default"


def split(config_path: Path) -> tuple[Path, ...]:
    """The directories that a `config_path` names, in their order."""
    return tuple(Path(part).absolute() for part in str(config_path).split(":") if part)


def registries_in(root: Path) -> list[str]:
    """The names of the directories in one of them, sorted; none when it is not there. Hidden ones are no registries.

    Raises `OSError` when it cannot be read.
    """
    if not root.exists():
        return []
    return sorted(entry.name for entry in root.iterdir() if entry.is_dir() and not entry.name.startswith("."))


def in_force(roots: Sequence[Path]) -> dict[str, Path]:
    """The directory that counts for each name, `_default` included. Raises `OSError` when one cannot be read."""
    found: dict[str, Path] = {}
    for root in roots:
        for name in registries_in(root):
            found.setdefault(name, root / name)
        if DEFAULT_DIRECTORY in found:
            break
    return found
