"""Links that let nerdctl find the hosts.toml of a registry although there is a `_default`.

For `registry.corp` nerdctl 2 looks for `registry.corp_443_`, `registry.corp:443` and `_default`, and only then for
`registry.corp`. So a `_default` of ours would hide from it what an operator has set for a registry: the address, the
certificates, a cache. A link by the first of these names leads there. Its target is written in a way of our own
(`./registry.corp/`), by which `unlink` knows it.

Source: nerdctl, pkg/imgutil/dockerconfigresolver/hostsstore.go (`hostDirsFromRoot`).
"""

from __future__ import annotations

import os
import re
import shutil
from functools import partial
from typing import TYPE_CHECKING

from mirror.config.runtimes.atomic_files import Action, Change, guarded, is_rehearsed

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

SUFFIX = "_443_"


def link(root: Path, names: Collection[str]) -> list[Change]:
    """Make a link for each of the directories `names` that nerdctl would not find; returns the new ones.

    On a machine without nerdctl there are none.
    """
    if shutil.which("nerdctl") is None:
        return []
    registries = [name for name in names if not name.startswith("_") and not re.search(r":\d+$|_\d+_$", name)]
    missing = [name for name in registries if f"{name}:443" not in names and f"{name}{SUFFIX}" not in names]
    return [guarded(root / f"{name}{SUFFIX}", partial(_link, root, name)) for name in missing]


def unlink(root: Path) -> list[Change]:
    """Remove the links that `link` made; returns them."""
    return [guarded(path, partial(_unlink, path)) for path in sorted(root.glob(f"*{SUFFIX}")) if _is_ours(path)]


def _link(root: Path, name: str) -> Change:
    path = root / f"{name}{SUFFIX}"
    if not is_rehearsed():
        path.symlink_to(_target(path))
    return Change(path, Action.CREATED, "nerdctl looks there first")


def _unlink(path: Path) -> Change:
    if not is_rehearsed():
        path.unlink()
    return Change(path, Action.REMOVED)


def _is_ours(path: Path) -> bool:
    return path.is_symlink() and os.readlink(path) == _target(path)  # noqa: PTH115 - a Path would lose the marks


def _target(path: Path) -> str:
    return f"./{path.name.removesuffix(SUFFIX)}/"
