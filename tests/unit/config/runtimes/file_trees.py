"""Writes a runtime's configuration files, and reads whole directories for comparison."""

import os
import stat
from pathlib import Path

MIRROR = "http://127.0.0.1:29990"
Tree = dict[str, tuple[str, int, bytes]]


def put(root: Path, name: str, text: str | bytes) -> Path:
    """Write a file below `root`, as an operator would."""
    file = root / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(text if isinstance(text, bytes) else text.encode())
    return file


def tree(root: Path) -> Tree:
    """Everything below `root`: kind, mode, and bytes or the link's target."""
    found: Tree = {}
    for path in sorted(root.rglob("*")):
        mode = stat.S_IMODE(path.lstat().st_mode)
        if path.is_symlink():
            found[str(path.relative_to(root))] = "link", mode, os.fsencode(path.readlink())
        elif path.is_dir():
            found[str(path.relative_to(root))] = "directory", mode, b""
        else:
            found[str(path.relative_to(root))] = "file", mode, path.read_bytes()
    return found
