"""Interprets containerd's `config_path`: the directories of hosts.toml files, and which one applies to a registry.

It is a list separated by colons, which containerd's two ways of pulling read differently:

- The CRI plugin stops at the first directory that has the registry or `_default`. So a `_default` hides the registries
  in later directories.
- The transfer service, which pulls since containerd 2.1, treats the whole list as one path:
  `/etc/containerd/certs.d:/etc/docker/certs.d`, below `/etc/containerd/certs.d:`. It finds no hosts.toml at all until
  that path is created (`mirror.config.runtimes.combined_dir`).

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
    """The sorted names of the directories in `root`, without hidden ones; empty if it does not exist.

    Raises `OSError` if it cannot be read.
    """
    if not root.exists():
        return []
    return sorted(entry.name for entry in root.iterdir() if entry.is_dir() and not entry.name.startswith("."))


def in_force(roots: Sequence[Path]) -> dict[str, Path]:
    """The directory that applies to each name, including `_default`. Raises `OSError` if one cannot be read."""
    found: dict[str, Path] = {}
    for root in roots:
        for name in registries_in(root):
            found.setdefault(name, root / name)
        if DEFAULT_DIRECTORY in found:
            break
    return found
